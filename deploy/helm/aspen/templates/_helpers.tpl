{{/* The name of the StatefulSet. It is short enough for "-backup", because a CronJob's name can have 52 characters. */}}
{{- define "aspen.name" -}}
{{- $derived := ternary .Release.Name (printf "%s-aspen" .Release.Name) (contains "aspen" .Release.Name) -}}
{{- .Values.fullnameOverride | default $derived | trunc 45 | trimSuffix "-" -}}
{{- end }}

{{/*
The label that selects the nodes. A StatefulSet's selector is immutable, so this must remain the only label in it:
the manifest of Aspen 0.2.0 has no other. Its value is unique to the release.
*/}}
{{- define "aspen.selector" -}}
app.kubernetes.io/name: {{ include "aspen.name" . }}
{{- end }}

{{- define "aspen.labels" -}}
{{ include "aspen.selector" . }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* The image and its pull policy, as fields of a container. */}}
{{- define "aspen.image" -}}
{{- with .Values.image -}}
{{- /* Helm reads numbers as floats, and would write the tag 20260101 as 2.0260101e+07. */ -}}
{{- $tag := ternary .tag (int64 .tag) (kindIs "string" .tag) -}}
image: {{ .repository }}{{ if .digest }}@{{ .digest }}{{ else }}:{{ $tag }}{{ end }}
{{- with .pullPolicy }}
imagePullPolicy: {{ . }}
{{- end }}
{{- end }}
{{- end }}

{{- define "aspen.secretName" -}}
{{ required (printf "set existingSecret to a Secret with the keys cookie and admin-token (docs/how-to/kubernetes.md). If an earlier chart has generated one for this release, use --set existingSecret=%s" (include "aspen.name" .)) .Values.existingSecret }}
{{- end }}

{{- define "aspen.tlsSecretName" -}}
{{ .Values.tls.existingSecret | default (printf "%s-tls" (include "aspen.name" .)) }}
{{- end }}

{{- define "aspen.tokenSecretName" -}}
{{ .Values.serviceMonitor.tokenSecret | default (printf "%s-prometheus" (include "aspen.name" .)) }}
{{- end }}

{{- define "aspen.serviceHost" -}}
{{ include "aspen.name" . }}.{{ .Release.Namespace }}.svc
{{- end }}

{{- define "aspen.serverName" -}}
{{ .Values.tls.serverName | default (include "aspen.serviceHost" .) }}
{{- end }}

{{/* Not empty if the public Service exists. `helm upgrade --reuse-values` may omit its values. */}}
{{- define "aspen.isPublic" -}}
{{ if (.Values.publicService).enabled }}true{{ end }}
{{- end }}

{{/* Not empty if other pods reach the admin routes on a port of their own. */}}
{{- define "aspen.hasAdminPort" -}}
{{ if eq .Values.adminAccess "http" }}{{ include "aspen.isPublic" . }}{{ end }}
{{- end }}

{{/* The URL at which other pods reach the admin routes. */}}
{{- define "aspen.url" -}}
{{- if eq .Values.adminAccess "https" -}}
https://{{ include "aspen.serverName" . }}:8443
{{- else if include "aspen.hasAdminPort" . -}}
http://{{ include "aspen.serviceHost" . }}:8081
{{- else -}}
http://{{ include "aspen.serviceHost" . }}
{{- end }}
{{- end }}

{{- define "aspen.adminTokenVariable" -}}
- name: ASPEN_ADMIN_TOKEN
  valueFrom:
    secretKeyRef: {name: {{ include "aspen.secretName" . }}, key: admin-token}
{{- end }}

{{/*
Adds the nested `settings` to the dictionary `variables`, and renders nothing. With the `prefix` ASPEN, the setting
dns_server.origins becomes ASPEN_DNS_SERVER_ORIGINS.
*/}}
{{- define "aspen.addSettings" -}}
{{- range $key, $value := .settings }}
  {{- $name := printf "%s_%s" $.prefix (upper $key | replace "." "_") }}
  {{- if kindIs "map" $value }}
    {{- include "aspen.addSettings" (dict "settings" $value "prefix" $name "variables" $.variables) }}
  {{- else if kindIs "slice" $value }}
    {{- $_ := set $.variables $name (join "," $value) }}
  {{- else if kindIs "string" $value }}
    {{- $_ := set $.variables $name $value }}
  {{- else if not (kindIs "invalid" $value) }}
    {{- /* Helm reads numbers as floats, and toString would write a million as 1e+06. */}}
    {{- $_ := set $.variables $name (toJson $value) }}
  {{- end }}
{{- end }}
{{- end }}

{{/* The fields of a pod that the nodes and the backups have in common. */}}
{{- define "aspen.podFields" -}}
automountServiceAccountToken: false
# Service links would inject variables such as ASPEN_PORT, which Aspen rejects as unknown settings.
enableServiceLinks: false
securityContext:
  {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- with .Values.imagePullSecrets }}
imagePullSecrets:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* The fields of a Service that come from its values, which are the argument. */}}
{{- define "aspen.serviceFields" -}}
type: {{ .type }}
{{- with .clusterIP }}
clusterIP: {{ . | quote }}
{{- end }}
{{- if ne .type "ClusterIP" }}
externalTrafficPolicy: {{ .externalTrafficPolicy }}
{{- end }}
{{- with .loadBalancerSourceRanges }}
loadBalancerSourceRanges:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}
