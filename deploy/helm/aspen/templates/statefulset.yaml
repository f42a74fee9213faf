{{- $name := include "aspen.name" . }}
{{- $hasToken := ne .Values.adminAccess "local" }}
{{- $isPublic := include "aspen.isPublic" . }}
{{- $hasAdminPort := include "aspen.hasAdminPort" . }}
{{- $hasAdminTls := eq .Values.adminAccess "https" }}
{{- $hasTls := or $hasAdminTls $isPublic }}
{{- $hasTlsSecret := or $hasAdminTls (and $isPublic .Values.tls.existingSecret) }}
{{- if and $isPublic $hasAdminTls }}
  {{- fail "publicService would publish the admin routes, because a node has only one HTTPS port: set adminAccess to http or local" }}
{{- end }}
{{- /* `helm upgrade --reuse-values` omits the values that the installed chart didn't have. */}}
{{- $quorumWaitSeconds := .Values.quorumWaitSeconds | default 300 | int }}

{{- /* The chart's own settings come first, so that .Values.settings can override them. */}}
{{- $variables := dict }}
{{- $_ := set $variables "ASPEN_AUTO_CLUSTER" (toString .Values.replicas) }}
{{- $_ := set $variables "ASPEN_IROH_BOOTSTRAP_NODES" (printf "%s-peers:7300" $name) }}
{{- $_ := set $variables "ASPEN_IROH_ENABLE_MDNS" "false" }}
{{- if $hasAdminPort }}
  {{- $_ := set $variables "ASPEN_ADMIN_ADDR" "0.0.0.0:8081" }}
{{- else if $hasToken }}
  {{- /* Turn off the image's loopback listener, which would be the only one to serve the admin routes. */}}
  {{- $_ := set $variables "ASPEN_ADMIN_ADDR" "" }}
  {{- $_ := set $variables "ASPEN_ADDR" "http://127.0.0.1:8080" }}
{{- end }}
{{- if $hasTlsSecret }}
  {{- $_ := set $variables "ASPEN_DNS_SERVER_HTTPS_CONFIG_CERT_FILE" "/etc/aspen/tls/tls.crt" }}
  {{- $_ := set $variables "ASPEN_DNS_SERVER_HTTPS_CONFIG_KEY_FILE" "/etc/aspen/tls/tls.key" }}
{{- end }}
{{- if $hasTls }}
  {{- $_ := set $variables "ASPEN_DNS_SERVER_HTTPS_CONFIG_ENABLE_DOT" "false" }}
  {{- $_ := set $variables "ASPEN_DNS_SERVER_HTTPS_CONFIG_ENABLE_DOQ" "false" }}
{{- end }}
{{- include "aspen.addSettings" (dict "settings" .Values.settings "prefix" "ASPEN" "variables" $variables) }}
{{- /* A pod that has lost its volume replaces its former member. This requires auto_cluster. */}}
{{- if ne $variables.ASPEN_AUTO_CLUSTER "0" }}
  {{- $_ := merge $variables (dict "ASPEN_REPLACE_AFTER_SECS" "60") }}
{{- end }}
{{- /* This pattern covers SECRET_SETTINGS in aspen/config/values.py. */}}
{{- $secrets := "_((CLUSTER_SECRET|COOKIE|ADMIN_TOKEN)(_ACCEPTED)?|TICKET|SECRET_KEY|HMAC_KEY)$" }}
{{- range keys $variables }}
  {{- if regexMatch $secrets (replace "-" "_" .) }}
    {{- fail (printf "settings would put %s into the StatefulSet as plain text: use existingSecret or extraEnv instead" .) }}
  {{- end }}
{{- end }}
{{- range .Values.extraEnv }}
  {{- $_ := unset $variables .name }}
{{- end }}
{{- if and $hasAdminPort (not $variables.ASPEN_ADMIN_ADDR) }}
  {{- fail "publicService would publish the admin routes without admin_addr: remove it from settings and extraEnv" }}
{{- end -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels:
    {{- include "aspen.labels" . | nindent 4 }}
spec:
  serviceName: {{ $name }}-peers
  replicas: {{ .Values.replicas }}
  # Start all pods at once, because none becomes ready until they have bootstrapped the cluster together.
  podManagementPolicy: Parallel
  # A rolling update gives each pod time to catch up before it replaces the next one.
  minReadySeconds: 30
  updateStrategy: {type: RollingUpdate}
  selector:
    matchLabels:
      {{- include "aspen.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- merge (include "aspen.labels" . | fromYaml) .Values.podLabels | toYaml | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      # The time for the preStop hook, plus up to a minute for the node to shut down.
      terminationGracePeriodSeconds: {{ add $quorumWaitSeconds .Values.drainSeconds 60 }}
      {{- include "aspen.podFields" . | nindent 6 }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      {{- with .Values.topologySpreadConstraints }}
      topologySpreadConstraints:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      affinity:
        {{- with .Values.nodeAffinity }}
        nodeAffinity:
          {{- toYaml . | nindent 10 }}
        {{- end }}
        podAntiAffinity:
          {{- if eq .Values.podAntiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  {{- include "aspen.selector" . | nindent 18 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    {{- include "aspen.selector" . | nindent 20 }}
          {{- end }}
      containers:
        - name: aspen
          {{- include "aspen.image" . | nindent 10 }}
          env:
            - name: ASPEN_CLUSTER_SECRET
              valueFrom:
                secretKeyRef: {name: {{ include "aspen.secretName" . }}, key: cookie}
            {{- if $hasToken }}
            {{- include "aspen.adminTokenVariable" . | nindent 12 }}
            {{- end }}
            {{- range $variable, $value := $variables }}
            - {name: {{ $variable }}, value: {{ quote $value }}}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: dns, containerPort: 5300, protocol: UDP}
            - {name: dns-tcp, containerPort: 5300, protocol: TCP}
            - {name: quic, containerPort: 7300, protocol: UDP}
            - {name: raft, containerPort: 7300, protocol: TCP}
            - {name: http, containerPort: 8080, protocol: TCP}
            {{- if $hasTls }}
            - {name: https, containerPort: 8443, protocol: TCP}
            {{- end }}
            {{- if $hasAdminPort }}
            - {name: admin, containerPort: 8081, protocol: TCP}
            {{- end }}
          lifecycle:
            preStop:
              exec:
                command:
                  - python3
                  - -c
                  - |
                    {{- .Files.Get "files/pre_stop.py" | trim | nindent 20 }}
                  - {{ quote $quorumWaitSeconds }}
                  - {{ quote .Values.drainSeconds }}
          # A large store can take a while to open. The liveness probe starts only after this probe has passed.
          startupProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 5
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          # A node answers DNS queries from its local replica, so it stays ready even without a leader.
          # One that has lost its volume is unready until it votes again, so the disruption budget counts it as missing.
          readinessProbe:
            httpGet: {path: "/readyz?for=dns&promoted=true", port: http}
            periodSeconds: 5
            timeoutSeconds: 3
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            {{- toYaml .Values.securityContext | nindent 12 }}
          volumeMounts:
            - {name: state, mountPath: /var/lib/aspen}
            - {name: tmp, mountPath: /tmp}
            {{- if $hasTlsSecret }}
            - {name: tls, mountPath: /etc/aspen/tls, readOnly: true}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - {name: tmp, emptyDir: {medium: Memory, sizeLimit: 64Mi}}
        {{- if $hasTlsSecret }}
        - {name: tls, secret: {secretName: {{ include "aspen.tlsSecretName" . }}}}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.persistence.size }}}
