# For each switch, the values that need it, with their defaults; nothing stands for an empty one. The
# chart warns if one of them is changed while its switch is off. The pod settings of a component
# that the user has turned off need no warning.
controller.enabled:
  controller.fenceDeadNodes.enabled:
controller.fenceDeadNodes.enabled:
  controller.fenceDeadNodes.grace: 15s
monitoring.dashboard.enabled:
  monitoring.dashboard.labels:
monitoring.podMonitor.enabled:
  monitoring.podMonitor.credentialsSecret:
  monitoring.podMonitor.interval: 30s
  monitoring.podMonitor.labels:
  monitoring.podMonitor.nodes:
monitoring.rules.enabled:
  monitoring.rules.disabled:
  monitoring.rules.diskFullHours: 24
  monitoring.rules.labels:
  monitoring.rules.runbookURL:
networkPolicy.enabled:
  networkPolicy.metricsFrom:
  networkPolicy.nodeCIDRs:
nfs.enabled:
  nfs.port: 7403
node.enabled:
  encryption.defaultSecret: gabion-encryption
  monitoring.podMonitor.nodes:
server.enabled:
  networkPolicy.nodeCIDRs:
  server.corruptionLimit: 3
  server.defaultReplicas: 3
  server.deleteRetention:
  server.overcommitLimit:
  server.rebuildAfter:
  server.scrubInterval: 7d
servers:
  tls.externalServers:
snapshots.enabled:
  snapshots.className: gabion
  snapshots.deletionPolicy: Delete
  snapshots.labels:
ui.enabled:
  ui.affinity:
  ui.env:
  ui.extraArgs:
  ui.extraVolumeMounts:
  ui.extraVolumes:
  ui.ingress.host:
  ui.nodeSelector:
  ui.passwordSecret:
  ui.plainHTTP:
  ui.podAnnotations:
  ui.podLabels:
  ui.priorityClassName:
  ui.resources: {requests: {cpu: 10m, memory: 64Mi}}
  ui.service.annotations:
  ui.service.type: ClusterIP
  ui.tlsSecret:
  ui.tolerations:
ui.ingress.host:
  ui.ingress.annotations:
  ui.ingress.className:
  ui.ingress.tlsSecret:
