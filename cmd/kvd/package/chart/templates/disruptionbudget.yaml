apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "kvd.name" . }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "kvd.labels" . | nindent 4 }}
spec:
  # Any two pods may share partitions, and a quorum needs two of three replicas.
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "kvd.selector" . | nindent 6 }}
