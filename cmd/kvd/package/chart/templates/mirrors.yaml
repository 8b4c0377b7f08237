{{- range $name, $mirror := .Values.mirrors }}
{{- $own := dict "app.kubernetes.io/component" "mirror" "kvd/mirror" $name }}
{{- $labels := merge $own (include "kvd.labels" $ | fromYaml) }}
{{- $deployment := printf "%s-mirror-%s" (include "kvd.name" $) $name }}
{{- $targets := list }}
{{- range until 3 }}
{{- $targets = append $targets (printf "%s-%d.%s" (include "kvd.name" $) . (include "kvd.peers" $)) }}
{{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $deployment }}
  namespace: {{ $.Release.Namespace }}
  labels: {{- include "kvd.labels" $ | nindent 4 }}
spec:
  replicas: 1
  # Two processes of one mirror can tear transactions, so the old pod must stop first.
  strategy:
    {{- /* Server-side apply cannot change the type before Helm owns the defaults of rollingUpdate. */}}
    {{- $live := lookup "apps/v1" "Deployment" $.Release.Namespace $deployment }}
    {{- if eq (dig "spec" "strategy" "rollingUpdate" "maxSurge" 0 $live | toString) "0" }}
    type: Recreate
    {{- else }}
    type: RollingUpdate
    rollingUpdate: {maxSurge: 0, maxUnavailable: 1}
    {{- end }}
  selector:
    matchLabels: {{- omit $labels "app.kubernetes.io/managed-by" | toYaml | nindent 6 }}
  template:
    metadata:
      labels: {{- merge $labels (default dict $.Values.podLabels) | toYaml | nindent 8 }}
      {{- with $.Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "kvd.pod" $ | nindent 6 }}
      {{- with omit (default dict $.Values.affinity) "podAntiAffinity" }}
      affinity: {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: mirror
          {{- include "kvd.container" $ | nindent 10 }}
          args:
            - mirror
            - run
            - {{ $name | quote }}
            - {{ printf "--prefix=%s" $mirror.prefix | quote }}
            - "--from=kvd://{{ join "," $mirror.from }}?tls=/mirror/source&token-file=/mirror/source/token"
            - "--to=kvd://{{ join "," $targets }}?tls=/mirror/target&token-file=/mirror/target/token"
            - --metrics=:7401
            {{- if $mirror.overwrite }}
            - --overwrite
            {{- end }}
            {{- with $mirror.acceptSource }}
            - {{ printf "--accept-source=%s" . | quote }}
            {{- end }}
          ports:
            - {name: metrics, containerPort: 7401}
          resources:
            {{- with $mirror.resources }}
            {{- toYaml . | nindent 12 }}
            {{- else }}
            requests: {cpu: 250m, memory: 256Mi}
            {{- end }}
          volumeMounts:
            - {name: credentials, mountPath: /mirror, readOnly: true}
      volumes:
        - name: credentials
          secret:
            secretName: {{ $mirror.secret | quote }}
            defaultMode: 288 # 0440; kvd refuses tokens that other users can read
            items:
              - {key: source-ca.pem, path: source/ca.pem}
              - {key: source.token, path: source/token}
              - {key: target-ca.pem, path: target/ca.pem}
              - {key: target.token, path: target/token}
{{- end }}
