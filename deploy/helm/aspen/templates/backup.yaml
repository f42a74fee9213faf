{{- if .Values.backup.enabled }}
{{- if eq .Values.adminAccess "local" }}
  {{- fail "backup.enabled needs the admin routes: set adminAccess to https or http, or backup.enabled to false" }}
{{- end }}
{{- $name := printf "%s-backup" (include "aspen.name" .) }}
{{- $hasOwnCa := and (eq .Values.adminAccess "https") .Values.tls.caKey -}}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}
  labels:
    {{- include "aspen.labels" . | nindent 4 }}
spec:
  schedule: {{ .Values.backup.schedule | quote }}
  {{- with .Values.backup.timeZone }}
  timeZone: {{ . | quote }}
  {{- end }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      activeDeadlineSeconds: 21600
      template:
        metadata:
          # The name differs from the nodes', so that the Services don't select this pod.
          labels:
            app.kubernetes.io/name: {{ $name }}
            app.kubernetes.io/instance: {{ .Release.Name | quote }}
        spec:
          restartPolicy: Never
          {{- include "aspen.podFields" . | nindent 10 }}
          containers:
            - name: backup
              {{- include "aspen.image" . | nindent 14 }}
              workingDir: /var/backups/aspen
              # Old backups are deleted only after a successful one, of a node that is current.
              command:
                - sh
                - -ec
                - |
                  aspen cluster backup --require-current "aspen-$(date --utc +%Y%m%dT%H%M%SZ).backup"
                  find . -maxdepth 1 -name 'aspen-*Z.backup' -mtime "+$KEEP_DAYS" -print -delete
              env:
                {{- include "aspen.adminTokenVariable" . | nindent 16 }}
                - {name: ASPEN_ADDR, value: {{ include "aspen.url" . | quote }}}
                - {name: KEEP_DAYS, value: {{ quote .Values.backup.keepDays }}}
                {{- if $hasOwnCa }}
                - {name: SSL_CERT_FILE, value: /etc/aspen/tls/ca.crt}
                {{- end }}
              resources:
                {{- toYaml .Values.backup.resources | nindent 16 }}
              securityContext:
                {{- toYaml .Values.securityContext | nindent 16 }}
              volumeMounts:
                - {name: backups, mountPath: /var/backups/aspen}
                {{- if $hasOwnCa }}
                - {name: ca, mountPath: /etc/aspen/tls, readOnly: true}
                {{- end }}
          volumes:
            - name: backups
              persistentVolumeClaim: {claimName: {{ .Values.backup.existingClaim | default $name }}}
            {{- if $hasOwnCa }}
            - name: ca
              secret:
                secretName: {{ include "aspen.tlsSecretName" . }}
                items: [{key: {{ .Values.tls.caKey }}, path: ca.crt}]
            {{- end }}
{{- if not .Values.backup.existingClaim }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}
  labels:
    {{- include "aspen.labels" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
spec:
  accessModes: [ReadWriteOnce]
  {{- with .Values.backup.storageClass }}
  storageClassName: {{ . | quote }}
  {{- end }}
  resources:
    requests: {storage: {{ .Values.backup.size }}}
{{- end }}
{{- end }}
