{{/* The name of the StatefulSet. Pod names are node IDs, so it must never change. */}}
{{- define "kvd.name" -}}
{{- $default := contains "kvd" .Release.Name | ternary .Release.Name (printf "%s-kvd" .Release.Name) -}}
{{- .Values.fullnameOverride | default $default | trunc 50 | trimSuffix "-" -}}
{{- end }}

{{- define "kvd.labels" -}}
app.kubernetes.io/name: kvd
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{- define "kvd.selector" -}}
app.kubernetes.io/name: kvd
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/component: node
{{- end }}

{{/* The DNS name of the client Service. */}}
{{- define "kvd.host" -}}
{{ include "kvd.name" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The DNS name of the headless Service. Each pod has a name below it. */}}
{{- define "kvd.peers" -}}
{{ include "kvd.name" . }}-peers.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The names, separated by commas, that every node certificate has besides that of its pod. */}}
{{- define "kvd.sharedHosts" -}}
{{- $name := include "kvd.name" . -}}
{{- $short := printf "%s.%s" $name .Release.Namespace -}}
{{- $hosts := list $name $short (printf "%s.svc" $short) (include "kvd.host" .) -}}
{{- concat $hosts .Values.tls.extraHosts | join "," -}}
{{- end }}

{{- define "kvd.tlsSecret" -}}
{{- $suffix := empty .Values.tls.certManager.issuerRef | ternary "ca" "tls" -}}
{{- .Values.tls.existingSecret | default (printf "%s-%s" (include "kvd.name" .) $suffix) -}}
{{- end }}

{{- define "kvd.serviceAccount" -}}
{{- .Values.serviceAccount.name | default (ternary (include "kvd.name" .) "default" .Values.serviceAccount.create) -}}
{{- end }}

{{/* The pods that this upgrade removes, separated by spaces. */}}
{{- define "kvd.removedPods" -}}
{{- $name := include "kvd.name" . -}}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "spec" "replicas" 0 -}}
{{- $pods := list -}}
{{- range untilStep (int .Values.replicas) (max $running .Values.scaleDownFrom | int) 1 -}}
{{- $pods = append $pods (printf "%s-%d" $name .) -}}
{{- end -}}
{{- join " " $pods -}}
{{- end }}

{{/* The parts of a pod and of its container that the nodes and the hook have in common. */}}
{{- define "kvd.pod" -}}
serviceAccountName: {{ include "kvd.serviceAccount" . }}
automountServiceAccountToken: false
# Service links would define variables that start with KVD_.
enableServiceLinks: false
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ . | quote }}
  {{- end }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ . | quote }}
{{- end }}
{{- end }}

{{- define "kvd.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
command: [/usr/bin/kvd]
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  readOnlyRootFilesystem: true
  allowPrivilegeEscalation: false
  capabilities:
    drop: [ALL]
{{- end }}

{{/* What the container of a node and the one that restores its volume have in common. */}}
{{- define "kvd.nodeInputs" -}}
resources: {{- include "kvd.resources" . | nindent 2 }}
{{- with .Values.extraEnvFrom }}
envFrom: {{- toYaml . | nindent 2 }}
{{- end }}
volumeMounts:
  - {name: data, mountPath: /data}
  - {name: tls, mountPath: /tls, readOnly: true}
  {{- if .Values.backupClaim }}
  - {name: kvd-backups, mountPath: /backups}
  {{- end }}
  {{- with .Values.extraVolumeMounts }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}

{{- define "kvd.tlsVolume" -}}
- name: tls
  secret:
    secretName: {{ include "kvd.tlsSecret" . }}
    defaultMode: 288 # 0440; kvd refuses keys that other users can read
{{- end }}

{{/* The resources of a node. The default memory request is also the limit, unless a value that can
need more memory differs from its default. */}}
{{- define "kvd.resources" -}}
{{- $resources := deepCopy (default dict .Values.resources) }}
{{- $hasDefaultRequest := eq (toString (default dict $resources.requests).memory) "1Gi" }}
{{- $hasDefaultVolume := eq (toString .Values.persistence.size) "10Gi" }}
{{- $hasDefaultSizes := not (pick (default dict .Values.settings) "memory" "memtable" "cache") }}
{{- if and $hasDefaultRequest $hasDefaultVolume $hasDefaultSizes }}
{{- $_ := set $resources "limits" (merge (default dict $resources.limits) (dict "memory" "1Gi")) }}
{{- end }}
{{- toYaml $resources }}
{{- end }}
