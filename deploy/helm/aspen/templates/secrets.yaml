{{- /* The generated certificate is read back on every upgrade, so it never changes. It also outlives the release. */}}
{{- if and (eq .Values.adminAccess "https") (not .Values.tls.existingSecret) }}
{{- $name := include "aspen.tlsSecretName" . }}
{{- $data := (lookup "v1" "Secret" .Release.Namespace $name).data }}
{{- if not $data }}
  {{- $hosts := concat (list (include "aspen.serviceHost" .) (include "aspen.serverName" .)) .Values.tls.extraNames }}
  {{- $generated := genSelfSignedCert (include "aspen.name" .) nil (uniq $hosts) 3650 }}
  {{- $data = dict "tls.crt" (b64enc $generated.Cert) "tls.key" (b64enc $generated.Key) }}
{{- end }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels:
    {{- include "aspen.labels" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
type: kubernetes.io/tls
data:
  {{- toYaml $data | nindent 2 }}
{{- end }}
