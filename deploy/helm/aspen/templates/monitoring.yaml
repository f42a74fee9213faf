{{- if .Values.serviceMonitor.enabled }}
{{- if eq .Values.adminAccess "local" }}
  {{- fail "serviceMonitor.enabled needs the admin routes: set adminAccess to https or http" }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "aspen.name" . }}
  labels:
    {{- merge (include "aspen.labels" . | fromYaml) .Values.serviceMonitor.labels | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "aspen.selector" . | nindent 6 }}
      app.kubernetes.io/component: peers
  endpoints:
    - port: {{ if include "aspen.hasAdminPort" . }}admin{{ else }}{{ .Values.adminAccess }}{{ end }}
      scheme: {{ .Values.adminAccess }}
      interval: {{ .Values.serviceMonitor.interval }}
      authorization:
        type: Bearer
        credentials: {name: {{ include "aspen.tokenSecretName" . }}, key: token}
      {{- if eq .Values.adminAccess "https" }}
      tlsConfig:
        # The targets are the pods' addresses, which aren't in the certificate.
        serverName: {{ include "aspen.serverName" . }}
        {{- if .Values.tls.caKey }}
        ca:
          secret: {name: {{ include "aspen.tlsSecretName" . }}, key: {{ .Values.tls.caKey }}}
        {{- end }}
      {{- end }}
      relabelings:
        # The alerting rules and the Grafana dashboard expect this job name.
        - {action: replace, targetLabel: job, replacement: aspen}
        # A pod keeps its name when it is replaced, but not its address.
        - {action: replace, sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance}
{{- end }}
{{- if .Values.prometheusRule.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "aspen.name" . }}
  labels:
    {{- merge (include "aspen.labels" . | fromYaml) .Values.prometheusRule.labels | toYaml | nindent 4 }}
spec:
  {{- .Values.prometheusRule.rules | trim | nindent 2 }}
{{- end }}
