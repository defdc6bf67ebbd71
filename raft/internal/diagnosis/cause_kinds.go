package diagnosis

// causeKind is an index into kindTexts.
type causeKind int

// The order of these declarations is that of the causes of one severity: servers, then disks, then
// volumes, then settings.
var (
	noQuorum         = newKind("NoQuorum", "")
	rackDown         = newKind("RackDown", "racks are down")
	nodeDown         = newKind("NodeDown", "nodes are down")
	nodeMissing      = newKind("NodeUnreachable", "nodes do not answer")
	diskAwaited      = newKind("DiskFailed", "disks have not rejoined since the quorum recovery")
	diskFailed       = newKind("DiskFailed", "disks have failed")
	diskHung         = newKind("DiskHung", "disks are hung")
	diskFailing      = newKind("DiskFailing", "disks keep failing")
	portUnreachable  = newKind("ReplicaPortUnreachable", "nodes have an unreachable replica port")
	diskFull         = newKind("DiskFull", "disks are full")
	volumeClosed     = newKind("VolumeClosed", "volumes are closed by the quorum recovery")
	volumeBlocked    = newKind("VolumeBlocked", "volumes have blocked I/O")
	exportProblem    = newKind("ExportProblem", "shared file systems have a problem")
	volumeDamaged    = newKind("VolumeDamaged", "volumes have damaged data")
	dataDirectory    = newKind("DataDirectory", "servers have a problem with --data")
	voterBehind      = newKind("VoterBehind", "servers cannot keep up with the metadata log")
	quorumAtRisk     = newKind("QuorumAtRisk", "")
	nodeFlapping     = newKind("NodeFlapping", "nodes are flapping")
	diskSlow         = newKind("DiskSlow", "disks are very slow")
	pathBroken       = newKind("ReplicaPathBroken", "nodes cannot reach other nodes' replica ports")
	volumeSlow       = newKind("VolumeSlow", "volumes have requests that wait long")
	rebuilding       = newKind("Rebuild", "lost disks still hold data")
	resyncOverdue    = newKind("Rebuild", "disks have replicas that do not catch up")
	resyncing        = newKind("Resync", "nodes have replicas that missed writes")
	diskCorrupting   = newKind("DiskCorrupting", "disks keep corrupting data")
	diskNearlyFull   = newKind("DiskNearlyFull", "disks are nearly full")
	draining         = newKind("Drain", "disks are draining")
	vacating         = newKind("Drain", "nodes cannot be vacated")
	diskEmpty        = newKind("DiskEmpty", "drained or lost disks are empty")
	serverProblem    = newKind("ServerProblem", "similar problems are reported by servers")
	volumeProblem    = newKind("VolumeProblem", "volumes have a similar problem")
	policyUnmet      = newKind("PolicyUnmet", "volumes cannot be placed according to their policy")
	policyChange     = newKind("PolicyChange", "volumes are not yet placed according to their policy")
	mixedTypes       = newKind("MixedDiskTypes", "volumes are on several types of disk")
	cloneSlow        = newKind("CloneSlow", "snapshots or clones are taking a long time to create")
	revertSlow       = newKind("RevertSlow", "volumes are taking a long time to revert")
	loading          = newKind("Loading", "volumes have an unfinished restore or import")
	awaitsClaim      = newKind("AwaitsClaim", "volumes wait for their claims")
	notReserved      = newKind("NotReserved", "preallocated volumes lack space")
	backupFailed     = newKind("BackupFailed", "volumes have a failed backup")
	snapshotFailed   = newKind("SnapshotFailed", "volumes have a failed scheduled snapshot")
	scheduleOverdue  = newKind("ScheduleOverdue", "volumes have an overdue schedule")
	backupLost       = newKind("NotRestorable", "volumes cannot be restored from their last backup")
	repositoryAbsent = newKind("ServerProblem", "servers cannot use a backup target")
	notBackedUp      = newKind("NotBackedUp", "volumes are not being backed up")
	notRestorable    = newKind("NotRestorable", "claims could not be restored by name")
	retentionProblem = newKind("RetentionStopped", "volumes keep expired snapshots or backups")
	clockSkew        = newKind("ClockSkew", "servers' clocks differ from the Raft leader's")
	backupMisdated   = newKind("ClockSkew", "volumes have a backup that is dated in the future")
	backupUnverified = newKind("ScrubOverdue", "volumes have a backup whose scrub is overdue")
	scrubOverdue     = newKind("ScrubOverdue", "volumes have an overdue scrub")
	scrubsBehind     = newKind("ScrubsBehind", "disks cannot finish their scrubs in time")
	tooFewNodes      = newKind("TooFewNodes", "")
	sharedFileSystem = newKind("SharedFileSystem", "file systems hold several disks")
	settingIgnored   = newKind("SettingIgnored", "flags of servers have no effect")
	maintenance      = newKind("Maintenance", "maintenance periods postpone rebuilds")
	nodeCordoned     = newKind("NodeCordoned", "nodes are cordoned")
	rebalancePaused  = newKind("RebalancePaused", "")
	tlsIncomplete    = newKind("TLSIncomplete", "")
	omittedCauses    = newKind("Omitted", "")
)

// kindTexts changes only while the package is initialised.
var kindTexts [][2]string

func newKind(name, several string) causeKind {
	kindTexts = append(kindTexts, [2]string{name, several})
	return causeKind(len(kindTexts) - 1)
}

// about returns the kind's name in the API, which docs/operate/monitoring.md lists, and what
// follows the count in a summary of several causes or volumes.
func (k causeKind) about() (name, several string) { return kindTexts[k][0], kindTexts[k][1] }
