# The parameters of a StorageClass. Kubernetes cannot change the parameters of an existing class, so
# the chart refuses an unknown key, and a value that does not match its pattern in any letter case.
# The driver makes the remaining checks. A test in csi/controller compares this file with the driver.
replicas: {pattern: "1|2|3", choices: "1, 2 or 3"}
spread: {pattern: rack|node, choices: rack or node}
access: {pattern: cluster|rack, choices: cluster or rack}
durability: {pattern: flush|write-through, choices: flush or write-through}
on-full: {pattern: wait|error, choices: wait or error}
blockSize: {pattern: 4096|512, choices: 4096 or 512}
fsType: &fileSystem {pattern: ext4|xfs, choices: ext4 or xfs}
csi.storage.k8s.io/fstype: *fileSystem
locality: {pattern: none|consumer, choices: none or consumer}
backupPolicy: {pattern: inherit|none, choices: inherit or none}

encrypted: &switch {pattern: true|false|yes|no|on|off|t|f|1|0, choices: true or false}
checksums: *switch
preallocate: *switch

snapshotSchedule: &schedule
  pattern: none|((cron_)?tz=\S+\s+)?(@?(hourly|daily|weekly|monthly|yearly)|@midnight|@annually|(@?every\s+)?[+.0-9]\S*[a-z]|\S+(\s+\S+){4})
  choices: a cron expression such as "30 2 * * *", @hourly, @daily, @weekly, @monthly, an interval such as 6h, or none
backupSchedule: *schedule

type: {}
iops: {}
throughput: {}
kmsKeyId: {}
scheduleGroup: {}
snapshotKeep: {}
backupTarget: {}
backupKeep: {}
backupKeepDaily: {}
backupKeepWeekly: {}
backupKeepMonthly: {}
restoreNamespace: {}
restoreRepository: {}
restoreTarget: {}
restoreBackup: {}
restoreBefore: {}
restoreCluster: {}
restoreIgnore: {}
restoreMissing: {}
restoreLive: {}
