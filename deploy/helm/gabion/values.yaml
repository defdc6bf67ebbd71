# All values, with their defaults. values.schema.json rejects any other key.

enabled: true # for the `condition` of a parent chart; this chart ignores it

global:
  imageRegistry: "" # replaces the registry of every image, including the sidecars'
  imagePullSecrets: [] # names, or {name: NAME}; added to imagePullSecrets

# Object names start with RELEASE-CHART, or with RELEASE if that contains CHART. nameOverride replaces
# CHART, and fullnameOverride the whole prefix. The prefix cannot change after the installation.
nameOverride: ""
fullnameOverride: ""
commonLabels: {} # for all objects and pods

# All components use one image. The chart that `make release` pushes names its image here. In a
# clone, set both repository and tag.
image:
  repository: localhost/gabion-node
  tag: "" # default: a tag at the end of repository, or else the chart's appVersion
  digest: "" # sha256:HEX pins the image; change it in every upgrade
  # amd64 or arm64 keeps all pods on such nodes, and any lets them run everywhere. The default is
  # the architecture of a packaged chart's own image, and any for another image.
  architecture: ""
  pullPolicy: IfNotPresent # also applies to the sidecars
imagePullSecrets: [] # a list of {name: NAME}

# false: a new cluster requires mutual TLS, and an existing one keeps its mode until you switch it;
# see docs/security.md. true: no encryption and no authentication, so any client that
# reaches the metadata port can read, change and delete every volume.
insecure: false

tls:
  # These two apply when the cluster is bootstrapped. To change them later, also run `gabion tls set`.
  plainNBD: false # true: no TLS between the nodes' block devices and the servers
  certificateLifetime: "" # such as 720h; the default is 90 days
  # A Secret with the servers' certificate from your own CA: tls.crt, tls.key and ca.crt.
  serverSecret: ""
  # true: the external servers in `servers` run with --kube-trust. false: they use no TLS.
  externalServers: false

encryption:
  # A Secret in this namespace, with the key `passphrase`, for the classes with encrypted: "true"
  # that name no secret of their own. It need not exist until then. See docs/use/encryption.md.
  defaultSecret: gabion-encryption

backups:
  # A Secret in this namespace with the servers' backup targets in the key `targets.yaml`, and the
  # credentials, CA and key files that it names in further keys. Scheduled backups and restored
  # claims need it; see docs/backups/kubernetes.md.
  secret: ""
  # Backup policies that the servers keep set, such as [{schedule: "@daily", keepWeekly: 4}]. An
  # entry that you remove stays in the cluster until you delete it. See docs/backups/policies.md.
  policies: []

# ReadWriteMany claims with a file system; see docs/use/shared.md.
nfs:
  enabled: false # needs the kernel modules nfsd and nfsv4 on the nodes that use such claims
  port: 7403 # at which these nodes reach each other's primary address

networkPolicy:
  enabled: true # needs a network plugin that enforces policies; does not cover hostNetwork pods
  # The address ranges of your nodes. The node plugin uses the host network, so a policy can select
  # it only by address. [] admits every source, including every pod. Some network plugins need
  # further ranges: see docs/install/kubernetes.md.
  nodeCIDRs: []
  # NetworkPolicy peers that may scrape metrics, for example:
  # [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}]
  metricsFrom: []

# Prometheus and Grafana; see docs/operate/alerts.md. podMonitor and rules need the Prometheus
# Operator.
monitoring:
  # The label gabion_cluster of all series and alerts. The default is NAMESPACE/RELEASE. Set it if
  # several Kubernetes clusters send their metrics to one place.
  cluster: ""
  podMonitor:
    enabled: false # also set networkPolicy.metricsFrom
    labels: {} # for the podMonitorSelector of your Prometheus, such as {release: prometheus}
    interval: 30s
    # A Secret with read-only credentials under the key credentials.pem. Without it, the metrics have
    # ids in place of the names of volumes, claims and namespaces.
    credentialsSecret: ""
    # true also scrapes the node plugins. They then serve node.httpPort on all addresses of their
    # nodes, where only the nodes' firewall restricts access.
    nodes: false
  rules:
    enabled: false
    labels: {} # for the ruleSelector of your Prometheus
    diskFullHours: 24 # GabionDiskFillingUp fires this long before a disk is predicted to be full
    # The page that alerts link to, such as your copy of docs/troubleshooting.md. The default is the
    # project's.
    runbookURL: ""
    disabled: [] # the names of alerts to omit
  dashboard:
    enabled: false # a ConfigMap for Grafana's dashboard sidecar
    labels: {} # in addition to grafana_dashboard: "1", which they can override

# The Node label that names a node's rack (failure domain). Replicas and Raft voters are spread over
# racks. "" puts all nodes in one rack. A node may get its label later.
rackLabel: topology.kubernetes.io/zone
requireRackLabel: false # true: they wait until the label is set; false: they start without a rack

# Addresses (HOST[:PORT]) of the metadata service. [] uses the DNS names of this chart's server pods.
# Set them if the servers run elsewhere (see tls.externalServers). A running pod keeps the addresses
# that it has resolved; with server.hostNetwork, set them so that a new pod needs no DNS either.
servers: []

listen: 0.0.0.0 # "::" in an IPv6 cluster

server:
  enabled: true # false: use the external servers listed in `servers`
  # One server runs on each node that has all these labels. Helm adds yours to the default one;
  # `gabion.dev/server: null` removes that.
  nodeSelector: {gabion.dev/server: "true"}
  # The minimum number of servers. A new cluster waits for this many, and for every node that
  # matches. Surviving the loss of one server takes at least three.
  replicas: 3
  # true: the controller adds a server for every further node that matches. false: `replicas` must
  # equal the number of these nodes, because the data on a node without a server is unavailable.
  autoScale: true
  # What Kubernetes does with a manifest that lowers the number of servers; see
  # docs/install/gitops.md. keep (from 1.36) keeps the controller's number, refuse (from 1.30)
  # rejects the manifest, and none stops the servers. auto takes the first that is available.
  scalePolicy: auto
  # Whether the StatefulSet's manifest has the field `replicas`: set, omit, or auto, which omits it
  # when Helm can tell that this is safe.
  replicasField: auto
  # true: drains, updates and scale-downs wait until all volumes and the quorum can spare the server,
  # and the servers of deleted nodes are removed. false: Kubernetes looks only at the pods' readiness,
  # so an update can stop a second server, and replacing nodes can lose data.
  evictionGuard: true
  # For unattended reboots: a drained node returns with its disks within this time, such as 30m, so
  # no data moves. Erasing such a node loses its one-replica volumes. "": it may never return.
  rebootTime: ""
  # Block devices that every server uses as disks, such as [/dev/nvme1n1]. Gabion formats those that
  # are blank, and never one with a signature or a partition. With both values empty, nothing
  # mounts them again after a reboot. Changing either restarts the servers in turn.
  devices: []
  nodeDevices: {} # {NODE: [PATH]} replaces `devices` on that node
  # Further devices that `gabion disk add` and `gabion disk replace` may format, as names or
  # patterns such as /dev/nvme*n1. Nothing formats them automatically. A change restarts no pod.
  allowedDevices: []
  # A listed device with unknown data is refused, and the refusal names a fingerprint of that data.
  # List it here to format the device. It matches no other content.
  overwrite: []
  trimInterval: 7d # how often the devices are trimmed; 0: never
  # A host directory on each server node. The server keeps its state in data/. Each directory in
  # disks/ is a disk: one of the devices above, or an XFS file system that you mount there. Nodes
  # may have different disks; a server without disks stores only metadata.
  directory: /var/lib/gabion
  # An empty directory in disks/ becomes a disk only once it is a mount point, so that a failed
  # mount cannot put volumes on the root file system. false allows plain directories, for a trial.
  requireMounts: true
  # The type of all disks, which the StorageClass parameter `type` selects. Empty detects nvme, ssd
  # or hdd for each. `gabion disk set` overrides it for one disk.
  diskType: ""
  # Replicas of a volume that specifies no count: 1, 2 or 3. A change affects only new volumes.
  defaultReplicas: 3
  # direct, buffered or auto. With buffered or auto, pods that use volumes must not run on server
  # nodes, because write-back can deadlock under memory pressure. A server in the pod network cannot
  # detect such clients, and does not reject them.
  ioMode: direct
  # Each server's memory for block checksums, such as 512Mi or 1.5G. It counts towards `resources`.
  checksumCache: 64Mi
  # How long a disk may be unavailable before its replicas are rebuilt elsewhere, such as 1h; 0:
  # never. The default is 10m.
  rebuildAfter: ""
  # How long a deleted volume can be undeleted, such as 3d; 0: it is removed at once. The default is
  # 1d, but 0 for a cluster that an earlier release created. See docs/use/undo.md.
  deleteRetention: ""
  scrubInterval: 7d # how often every volume and snapshot is scrubbed, such as 12h or 30d; 0: never
  corruptionLimit: 3 # incidents of corruption in 7 days after which a disk is drained; 0: never
  # The most that the sizes of a node's replicas may add up to, as a whole multiple of its capacity.
  # 0 means 10 times, and at least 64 TiB. See docs/reference/limits.md.
  overcommitLimit: 0
  # true uses the host network, which is slightly faster and has stable addresses. NetworkPolicy
  # then does not protect the servers; only the node's firewall does.
  hostNetwork: false
  # A subnet, such as 10.1.0.0/24, for replication and volume traffic. Every node must reach it, and
  # each server's node must have an address in it. Needs hostNetwork.
  storageNetwork: ""
  # Time limit for a graceful shutdown, in seconds. A server waits up to two thirds of it for other
  # replicas of its volumes to finish their resync.
  terminationGracePeriodSeconds: 300
  priorityClassName: system-cluster-critical
  resources:
    # The memory fits four 4 TB disks, 300 volumes and 512 MiB of requests in flight. A limit must also
    # allow about 1 MiB for each busy connection; see docs/install/machines.md#memory.
    requests: {cpu: 250m, memory: 1Gi}
  tolerations: [] # added to the built-in ones, which keep a server on a node that is not ready
  # Each key replaces that key of the container's built-in security context, and null removes it.
  # docs/install/kubernetes.md lists the built-in contexts.
  securityContext: {}
  podLabels: {}
  podAnnotations: {}
  affinity: {} # added to the built-in rule of one server per node
  # These four add to the lists of the pod and its main container, in Kubernetes' syntax.
  env: []
  extraVolumes: []
  extraVolumeMounts: []
  extraArgs: []

# The CSI controller with the Kubernetes sidecars: creates, attaches and expands volumes.
controller:
  enabled: true
  replicas: 2 # one is active, the others stand by
  priorityClassName: system-cluster-critical
  nodeSelector: {}
  tolerations: []
  resources:
    requests: {cpu: 10m, memory: 64Mi}
  podSecurityContext: {} # like server.securityContext; all containers must have the same user
  securityContext: {} # like server.securityContext, for the driver and the sidecars
  podLabels: {}
  podAnnotations: {}
  affinity: {}
  env: []
  extraVolumes: []
  extraVolumeMounts: []
  extraArgs: []
  # Kubernetes does not move pods off an unreachable node, because they might still be running. With
  # fencing, the driver revokes the node's attachments and then taints it out-of-service, so that
  # its pods move. It removes the taint when the node is back and has released its old volumes.
  fenceDeadNodes:
    enabled: false
    # Counts from Ready=Unknown, which Kubernetes sets after 50 s of silence by default. It then takes
    # up to 20 s to collect the pods, so they are replaced 65 to 85 s after the node died.
    grace: 15s

# The sidecar versions that Gabion is tested with.
sidecars:
  provisioner: {image: "registry.k8s.io/sig-storage/csi-provisioner:v6.3.0"}
  attacher: {image: "registry.k8s.io/sig-storage/csi-attacher:v4.12.0"}
  resizer: {image: "registry.k8s.io/sig-storage/csi-resizer:v2.2.0"}
  snapshotter: {image: "registry.k8s.io/sig-storage/csi-snapshotter:v8.6.0"} # with snapshots.enabled
  resources:
    requests: {cpu: 10m, memory: 32Mi}

# The CSI node plugin: attaches volumes as block devices and mounts them.
node:
  enabled: true
  kubeletDir: /var/lib/kubelet
  loadModules: true # load nbd, tcp_diag, tls and dm-crypt; if false, see docs/install/hosts.md
  outageLimit: 24h # how long a pod's I/O waits for a server before it fails
  maxVolumes: 0 # volumes that the scheduler may attach to one node; 0 means 250, the maximum
  httpPort: 7481 # health and metrics, on loopback unless monitoring.podMonitor.nodes is set
  maxUnavailable: 10% # during an update; pods keep their volumes while the plugin restarts
  priorityClassName: system-node-critical
  nodeSelector: {}
  tolerations: [{operator: Exists}]
  resources:
    requests: {cpu: 10m, memory: 64Mi}
  securityContext: {} # like server.securityContext
  podLabels: {}
  podAnnotations: {}
  affinity: {}
  env: []
  extraVolumes: []
  extraVolumeMounts: []
  extraArgs: []

# The read-only web page, behind the Service NAME-ui; see docs/install/kubernetes.md.
ui:
  enabled: false
  passwordSecret: "" # required: a Secret with the key `password`, of 16 or more characters
  # Set one of these two. The browser sends the password with every request.
  tlsSecret: "" # a Secret with tls.crt and tls.key: the Service has HTTPS on port 443
  plainHTTP: false # true: it has unencrypted HTTP on port 80, for an Ingress that adds TLS
  service:
    type: ClusterIP
    annotations: {}
  ingress:
    host: "" # such as gabion.example.org; adds an Ingress with TLS
    className: ""
    tlsSecret: "" # the Ingress's certificate; the default is that of the ingress controller
    annotations: {}
  priorityClassName: ""
  nodeSelector: {}
  tolerations: []
  resources:
    requests: {cpu: 10m, memory: 64Mi}
  podLabels: {}
  podAnnotations: {}
  affinity: {}
  env: []
  extraVolumes: []
  extraVolumeMounts: []
  extraArgs: []

openshift:
  # true lets the servers and node plugins use the SecurityContextConstraints `privileged`, and the
  # controller `nonroot-v2`. OpenShift admits none of the pods otherwise.
  enabled: false

resourceQuota:
  # true adds a quota for the two system-*-critical priority classes. GKE admits none of the pods
  # otherwise.
  enabled: false

uninstallGuard:
  enabled: true # `helm uninstall` fails while claims are bound, unless you add --no-hooks

# StorageClasses by name; null omits one. A class is immutable: to change it, delete and recreate
# it. Besides parameters (docs/use/claims.md) and mountOptions, a class accepts default, labels,
# annotations, reclaimPolicy (Delete), volumeBindingMode (WaitForFirstConsumer) and allowedTopologies.
storageClasses:
  gabion: # the cluster's default replica count, in distinct racks; usable from every node
    default: false # whether claims without a class use this one
    mountOptions: [discard] # the default of every class; nodiscard turns it off
  gabion-rack: # all replicas in the pod's rack; usable only in that rack
    parameters: {access: rack}
    mountOptions: [discard]
  gabion-single: # one replica: the data is lost if its disk fails
    parameters: {replicas: "1"}
    mountOptions: [discard]

# VolumeSnapshot support. It requires the snapshot.storage.k8s.io CRDs and the snapshot-controller;
# docs/use/claims.md shows how to install them. Cloning a volume needs neither.
snapshots:
  enabled: false
  # The name of the VolumeSnapshotClass, which is the default class for Gabion volumes.
  className: gabion
  labels: {} # of the class, such as {velero.io/csi-volumesnapshot-class: "true"}
  deletionPolicy: Delete # or Retain, to keep the snapshot when its VolumeSnapshot is deleted
  # VolumeGroupSnapshot support, with a default class of the same name and policy. It requires the
  # groupsnapshot.storage.k8s.io/v1 CRDs, and a snapshot-controller that has the feature gate
  # CSIVolumeGroupSnapshot.
  groups: false
