# docs/kubernetes.md has the procedures. A release named kvd creates these objects:
#
#   StatefulSet kvd            the nodes; a pod's name is its node ID
#   Service kvd                the client ports of the ready pods
#   Service kvd-peers          a DNS name for each pod, ready or not; nodes advertise these names,
#                              so IP addresses may change, even all at once
#   ConfigMap kvd-members      --cluster and --join, which are outside the pod template so that
#                              scaling restarts no pod
#   PodDisruptionBudget kvd    allows one eviction at a time
#   Secret kvd-ca              the generated CA, which is immutable
#   ConfigMap kvd-ca           the CA certificate, for clients

image:
  # Build the image with cmd/kvd/package/build and push it to your registry.
  repository: kvd
  tag: "" # default: the chart's appVersion
  pullPolicy: IfNotPresent
  pullSecrets: [] # names of Secrets

# Number of pods, at least 3. When "helm upgrade" lowers it, a hook first moves the data off the
# pods that are removed. Do not lower it with "kubectl scale".
# The replication factor is separate, and is 3 unless you set settings.replicas at installation.
replicas: 3

# For tools that render the chart without access to the cluster: the number of pods before a
# scale-down. With 0, Helm reads that number from the StatefulSet.
# Reset it to 0 after the scale-down.
scaleDownFrom: 0

# Whether the pods create a new cluster when all of them have an empty volume.
# They never do while any pod up to "replicas" has data or is unreachable.
bootstrap: true

tls:
  # By default the chart generates a CA at the first installation and keeps it. Alternatively, set
  # one of the next two values.
  #
  # The Secret holds a CA with its key, as tls.crt and tls.key or as ca.pem and ca.key. It may
  # instead hold a certificate like the one that certManager requests.
  existingSecret: ""
  # Requests one certificate for all pods, with the URI kvd://node/kvd-*. Pods never see the CA's
  # key, and reload a renewed certificate.
  certManager:
    issuerRef: {} # for example {name: my-ca, kind: ClusterIssuer}; it must provide ca.crt
  extraHosts: [] # additional DNS names for the node certificates

# Front ends besides the native protocol. All of them use TLS.
http:
  enabled: true
redis:
  enabled: false
memcached:
  enabled: false

# Destinations to which clients may direct backups and checkpoints (--backup-allow). Each pod has its
# own /data/backups, which suits checkpoints. A backup of the cluster needs a location that all pods
# share: an object store in this list or in settings.backup, or backupClaim.
backupAllow:
  - /data/backups

# An existing ReadWriteMany claim. Every pod mounts it at /backups, which becomes a destination.
# User 65532 must be able to write to it.
backupClaim: ""

# Fills empty volumes from a backup before the nodes start. Reset it when the restore is done.
restore:
  url: ""
  at: "" # the time of the backup, from "kvd backup ls"

# Mirrors into this cluster, by name; see docs/kubernetes.md#mirrors. Each runs in a Deployment.
#   dr:
#     prefix: app/
#     from: [east1.example.com, east2.example.com]
#     secret: mirror-dr # has source-ca.pem, source.token, target-ca.pem and target.token
#     overwrite: false  # a new mirror may replace existing keys
#     acceptSource: ""  # the ID of a restored source, from the mirror's log
#     resources: {}     # default: requests of 250m and 256Mi
mirrors: {}

# Further server settings by flag name, for example {cache: 1GiB, backup: "s3://bucket/kvd"}.
# The schema does not check these names. The log of each pod and "kvd config --check" report a
# misspelled one.
settings: {}
extraEnv: []
extraEnvFrom: [] # for example a Secret with the access keys of an object store
extraVolumes: []
extraVolumeMounts: []

# The volume of each pod. An upgrade alone cannot change it; see
# docs/kubernetes.md#growing-the-volumes.
persistence:
  size: 10Gi
  storageClass: "" # default: the cluster's default class

# A node sizes itself from its memory limit, which is 1Gi by default. Set limits.memory yourself
# if you change requests.memory, persistence.size, or the settings memory, memtable or cache.
resources:
  requests:
    cpu: 500m
    memory: 1Gi

# The resources of the pod that decommissions nodes before a scale-down. It only sends requests, and
# has to fit beside all nodes.
scaleDownResources: {} # default: requests of 50m and 64Mi, limits of 500m and 256Mi

serviceAccount:
  create: true
  name: "" # default: the name of the StatefulSet
  annotations: {} # for web identity, for example eks.amazonaws.com/role-arn

service:
  annotations: {}

zone:
  # The pod label that gives kvd's --zone; "" disables zones. Kubernetes 1.35 and later copy this
  # label from the node to the pod. A pod without the label has no zone.
  podLabel: topology.kubernetes.io/zone

# Spreading of the pods: ScheduleAnyway (preferred) or DoNotSchedule (required).
spread:
  zones: ScheduleAnyway
  nodes: ScheduleAnyway

# Whether a pod is ready only while it reaches a majority of the members. The Service then avoids a
# pod that is cut off, but has no endpoints while half of the pods or more are down.
readyNeedsMajority: false

# How long a terminating pod keeps serving while the Service stops sending it new connections.
shutdownDelaySeconds: 5
terminationGracePeriodSeconds: 90

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault

# The next five values apply to all pods. Only the nodes get podAntiAffinity, and the scale-down pod
# omits the Prometheus annotations. In an anti-affinity rule, select
# "app.kubernetes.io/component: node", so that the rule does not exclude the other pods.
podAnnotations:
  prometheus.io/scrape: "true"
  prometheus.io/port: "7401"
podLabels: {}
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""
clusterDomain: cluster.local
fullnameOverride: ""
