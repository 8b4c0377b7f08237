{{- $name := include "kvd.name" . }}
{{- $peers := include "kvd.peers" . }}
{{- $initial := list }}
{{- $seeds := list (printf "%s:7400" $peers) }}
{{- range $i := until (int .Values.replicas) }}
{{- $addr := printf "%s-%d.%s:7400" $name $i $peers }}
{{- $seeds = append $seeds $addr }}
{{- if and $.Values.bootstrap (lt $i 3) }}
{{- $initial = append $initial (printf "%s-%d=%s" $name $i $addr) }}
{{- end }}
{{- end }}
# These settings are outside the pod template, so that scaling restarts no pod. "join" names every
# pod, because the headless Service omits pods that have no IP address, and they may have data.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-members
  namespace: {{ .Release.Namespace }}
  labels: {{- include "kvd.labels" . | nindent 4 }}
data:
  cluster: {{ join "," $initial | quote }}
  join: {{ join "," $seeds | quote }}
