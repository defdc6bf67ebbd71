# Describes the driver to Kubernetes' external storage suite: e2e.test -storage.testdriver=driver.yaml
# The file names are relative to -repo-root.
StorageClass: {FromFile: storageclass.yaml}
VolumeAttributesClass: {FromFile: volumeattributesclass.yaml}
SnapshotClass: {FromName: true}
GroupSnapshotClass: {FromName: true}
DriverInfo:
  Name: csi.gabion.dev
  SupportedSizeRange: {Min: 320Mi, Max: 64Ti} # XFS needs 300 MiB
  SupportedFsType: {"": {}, ext4: {}, xfs: {}}
  SupportedMountOption: {discard: {}, noatime: {}}
  TopologyKeys: [topology.gabion.dev/rack]
  Capabilities:
    persistence: true
    block: true
    fsGroup: true
    exec: true
    multipods: true
    snapshotDataSource: true
    groupSnapshot: true
    pvcDataSource: true
    controllerExpansion: true
    nodeExpansion: true
    offlineExpansion: true
    onlineExpansion: true
    volumeLimits: true
    topology: true
    capacity: true
    readWriteOncePod: true
    multiplePVsSameID: true
    capReadOnlyMany: true
    seLinuxMount: true
    RWX: true

    snapshotMetadata: false
    volumeMountGroup: false # the kubelet applies fsGroup
    singleNodeVolume: false
    FSResizeFromSourceNotSupported: false

  # The rest sizes the load for three nodes that share two processors.
  MaxFileSize: 104857600
  StressTestOptions: {NumPods: 3, NumRestarts: 2}
  VolumeSnapshotStressTestOptions: {NumPods: 2, NumSnapshots: 5}
  VolumeGroupSnapshotStressTestOptions: {NumPods: 2, NumSnapshots: 3}
  VolumeModifyStressTestOptions: {NumPods: 3}
  PerformanceTestOptions:
    ProvisioningOptions:
      VolumeSize: 320Mi
      Count: 10
      # A minute, in nanoseconds: this run checks that provisioning works, and bench/ measures speed.
      ExpectedMetrics: {AvgLatency: 60000000000, Throughput: 0.1}
Timeouts: {PodStart: 10m, PodStartShort: 5m, PodDelete: 10m}
