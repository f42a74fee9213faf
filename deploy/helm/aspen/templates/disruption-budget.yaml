apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "aspen.name" . }}
  labels:
    {{- include "aspen.labels" . | nindent 4 }}
spec:
  # Evict one pod at a time, so that the others keep their quorum.
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "aspen.selector" . | nindent 6 }}
