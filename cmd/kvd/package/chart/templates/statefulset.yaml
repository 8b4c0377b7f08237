{{- $name := include "kvd.name" . }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "kvd.labels" . | nindent 4 }}
spec:
  replicas: {{ int .Values.replicas }}
  serviceName: {{ $name }}-peers
  # The bootstrap needs all pods at once. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  selector:
    matchLabels: {{- include "kvd.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- merge (include "kvd.selector" . | fromYaml) (default dict .Values.podLabels) | toYaml | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "kvd.pod" . | nindent 6 }}
      terminationGracePeriodSeconds: {{ int .Values.terminationGracePeriodSeconds }}
      {{- with .Values.affinity }}
      affinity: {{- toYaml . | nindent 8 }}
      {{- end }}
      topologySpreadConstraints:
        {{- range $key, $rule := dict "topology.kubernetes.io/zone" .Values.spread.zones "kubernetes.io/hostname" .Values.spread.nodes }}
        - topologyKey: {{ $key }}
          maxSkew: 1
          whenUnsatisfiable: {{ $rule }}
          labelSelector:
            matchLabels: {{- include "kvd.selector" $ | nindent 14 }}
        {{- end }}
      {{- with (.Values.restore).url }}
      initContainers:
        - name: restore
          {{- include "kvd.container" $ | nindent 10 }}
          {{- /* Left to themselves, pods that start at different times could choose different backups. */}}
          {{- $at := required "restore.url needs restore.at; see kvd backup ls" $.Values.restore.at }}
          args: [restore, {{ quote . }}, --at, {{ quote $at }}, --node, $(KVD_ID), --data, /data/kvd]
          env:
            - name: KVD_ID
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            {{- with $.Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- include "kvd.nodeInputs" $ | nindent 10 }}
      {{- end }}
      containers:
        - name: kvd
          {{- include "kvd.container" . | nindent 10 }}
          args: [serve]
          env:
            - name: KVD_ID
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: KVD_CLUSTER
              valueFrom:
                configMapKeyRef: {name: {{ $name }}-members, key: cluster}
            - name: KVD_JOIN
              valueFrom:
                configMapKeyRef: {name: {{ $name }}-members, key: join}
            {{- with .Values.zone.podLabel }}
            - name: KVD_ZONE
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['{{ . }}']"}
            {{- end }}
            {{- /* "cert" lets "kubectl exec POD -- kvd ..." authenticate as the node. */}}
            {{- $own := dict
              "advertise" (printf "$(KVD_ID).%s:7400" (include "kvd.peers" .))
              "listen" ":7400"
              "admin" ":7401"
              "http" (ternary ":7480" "off" .Values.http.enabled)
              "redis" (ternary ":6379" "off" .Values.redis.enabled)
              "memcached" (ternary ":11211" "off" .Values.memcached.enabled)
              "data" "/data/kvd"
              "tls" "/tls"
              "tls-hosts" (include "kvd.sharedHosts" .)
              "cert" "$(KVD_ID)"
              "backup-allow" (append .Values.backupAllow (empty .Values.backupClaim | ternary "" "/backups") | compact | join ",") }}
            {{- range $flag, $_ := .Values.settings }}
            {{- if or (hasKey $own $flag) (has $flag (list "id" "cluster" "join" "zone" "replace")) }}
            {{- fail (printf "settings.%s: the chart manages this setting; see values.yaml" $flag) }}
            {{- end }}
            {{- end }}
            {{- range $flag, $value := merge $own .Values.settings }}
            - name: KVD_{{ $flag | upper | replace "-" "_" }}
              value: {{ kindIs "float64" $value | ternary (int64 $value) $value | quote }}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: native, containerPort: 7400, protocol: UDP}
            - {name: admin, containerPort: 7401, protocol: TCP}
            {{- if .Values.http.enabled }}
            - {name: https, containerPort: 7480, protocol: TCP}
            {{- end }}
            {{- if .Values.redis.enabled }}
            - {name: redis-tls, containerPort: 6379, protocol: TCP}
            {{- end }}
            {{- if .Values.memcached.enabled }}
            - {name: memcached-tls, containerPort: 11211, protocol: TCP}
            {{- end }}
          # /livez responds during recovery and while the node waits, so no startup probe is needed.
          livenessProbe:
            httpGet: {path: /livez, port: admin}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: "/readyz?synced&allow-full {{- if .Values.readyNeedsMajority }}&majority{{ end }}", port: admin}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 3
          {{- with int .Values.shutdownDelaySeconds }}
          lifecycle:
            preStop:
              sleep: {seconds: {{ . }}}
          {{- end }}
          {{- include "kvd.nodeInputs" . | nindent 10 }}
      volumes:
        {{- include "kvd.tlsVolume" . | nindent 8 }}
        {{- with .Values.backupClaim }}
        - name: kvd-backups
          persistentVolumeClaim: {claimName: {{ quote . }}}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size | quote }}
