apiVersion: v1
kind: Service
metadata:
  name: {{ include "aspen.name" . }}-peers
  labels:
    {{- include "aspen.labels" . | nindent 4 }}
    app.kubernetes.io/component: peers
spec:
  # The headless Service resolves to every pod. It includes unready pods, which must find each other to become ready.
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "aspen.selector" . | nindent 4 }}
  ports:
    - {name: quic, port: 7300, targetPort: quic, protocol: UDP}
    {{- if eq .Values.adminAccess "https" }}
    - {name: https, port: 8443, targetPort: https, protocol: TCP}
    {{- else if include "aspen.hasAdminPort" . }}
    - {name: admin, port: 8081, targetPort: admin, protocol: TCP}
    {{- else if eq .Values.adminAccess "http" }}
    - {name: http, port: 8080, targetPort: http, protocol: TCP}
    {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "aspen.name" . }}
  labels:
    {{- include "aspen.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- include "aspen.serviceFields" .Values.service | nindent 2 }}
  selector:
    {{- include "aspen.selector" . | nindent 4 }}
  ports:
    - {name: dns, port: 53, targetPort: dns, protocol: UDP}
    - {name: dns-tcp, port: 53, targetPort: dns-tcp, protocol: TCP}
    - {name: http, port: 80, targetPort: http, protocol: TCP}
    {{- if eq .Values.adminAccess "https" }}
    - {name: https, port: 8443, targetPort: https, protocol: TCP}
    {{- else if include "aspen.hasAdminPort" . }}
    - {name: admin, port: 8081, targetPort: admin, protocol: TCP}
    {{- end }}
{{- if .Values.dnsService.enabled }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "aspen.name" . }}-dns
  labels:
    {{- include "aspen.labels" . | nindent 4 }}
  {{- with .Values.dnsService.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- include "aspen.serviceFields" .Values.dnsService | nindent 2 }}
  selector:
    {{- include "aspen.selector" . | nindent 4 }}
  ports:
    - {name: dns, port: 53, targetPort: dns, protocol: UDP}
    - {name: dns-tcp, port: 53, targetPort: dns-tcp, protocol: TCP}
{{- end }}
{{- if include "aspen.isPublic" . }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "aspen.name" . }}-public
  labels:
    {{- include "aspen.labels" . | nindent 4 }}
  {{- with .Values.publicService.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- include "aspen.serviceFields" .Values.publicService | nindent 2 }}
  selector:
    {{- include "aspen.selector" . | nindent 4 }}
  ports:
    - {name: dns, port: 53, targetPort: dns, protocol: UDP}
    - {name: dns-tcp, port: 53, targetPort: dns-tcp, protocol: TCP}
    - {name: https, port: 443, targetPort: https, protocol: TCP}
{{- end }}
