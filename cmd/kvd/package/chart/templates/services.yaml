apiVersion: v1
kind: Service
metadata:
  name: {{ include "kvd.name" . }}-peers
  namespace: {{ .Release.Namespace }}
  labels: {{- include "kvd.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # A pod becomes ready only after it has reached its peers.
  publishNotReadyAddresses: true
  selector: {{- include "kvd.selector" . | nindent 4 }}
  ports:
    - {name: native, port: 7400, protocol: UDP, targetPort: native}
    - {name: admin, port: 7401, protocol: TCP, targetPort: admin}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "kvd.name" . }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "kvd.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  selector: {{- include "kvd.selector" . | nindent 4 }}
  ports:
    - {name: native, port: 7400, protocol: UDP, targetPort: native}
    {{- if .Values.http.enabled }}
    - {name: https, port: 7480, protocol: TCP, targetPort: https}
    {{- end }}
    {{- if .Values.redis.enabled }}
    - {name: redis-tls, port: 6379, protocol: TCP, targetPort: redis-tls, appProtocol: tls}
    {{- end }}
    {{- if .Values.memcached.enabled }}
    - {name: memcached-tls, port: 11211, protocol: TCP, targetPort: memcached-tls, appProtocol: tls}
    {{- end }}
