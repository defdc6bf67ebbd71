package diagnosis

// causeKind orders the causes of one severity: servers, then disks, then volumes, then settings.
type causeKind int

const (
	noQuorum causeKind = iota
	rackDown
	nodeDown
	nodeMissing
	diskAwaited
	diskFailed
	diskHung
	diskFailing
	portUnreachable
	diskFull
	volumeClosed
	volumeBlocked
	exportProblem
	volumeDamaged
	dataDirectory
	voterBehind
	quorumAtRisk
	nodeFlapping
	diskSlow
	pathBroken
	volumeSlow
	rebuilding
	resyncOverdue
	resyncing
	diskCorrupting
	diskNearlyFull
	draining
	vacating
	diskEmpty
	serverProblem
	volumeProblem
	policyUnmet
	policyChange
	mixedTypes
	cloneSlow
	revertSlow
	loading
	awaitsClaim
	notReserved
	backupFailed
	snapshotFailed
	scheduleOverdue
	backupLost
	repositoryAbsent
	notBackedUp
	notRestorable
	retentionProblem
	clockSkew
	backupMisdated
	backupUnverified
	scrubOverdue
	scrubsBehind
	tooFewNodes
	sharedFileSystem
	settingIgnored
	maintenance
	nodeCordoned
	rebalancePaused
	tlsIncomplete
	omittedCauses
)

// about returns the kind's name in the API, which docs/operate/monitoring.md lists, and what
// follows the count in a summary of several causes or volumes.
func (k causeKind) about() (name, several string) {
	about := [...][2]string{
		noQuorum:         {"NoQuorum"},
		rackDown:         {"RackDown", "racks are down"},
		nodeDown:         {"NodeDown", "nodes are down"},
		nodeMissing:      {"NodeUnreachable", "nodes do not answer"},
		diskAwaited:      {"DiskFailed", "disks have not rejoined since the quorum recovery"},
		diskFailed:       {"DiskFailed", "disks have failed"},
		diskHung:         {"DiskHung", "disks are hung"},
		diskFailing:      {"DiskFailing", "disks keep failing"},
		portUnreachable:  {"ReplicaPortUnreachable", "nodes have an unreachable replica port"},
		diskFull:         {"DiskFull", "disks are full"},
		volumeClosed:     {"VolumeClosed", "volumes are closed by the quorum recovery"},
		volumeBlocked:    {"VolumeBlocked", "volumes have blocked I/O"},
		exportProblem:    {"ExportProblem", "shared file systems have a problem"},
		volumeDamaged:    {"VolumeDamaged", "volumes have damaged data"},
		dataDirectory:    {"DataDirectory", "servers have a problem with --data"},
		voterBehind:      {"VoterBehind", "servers cannot keep up with the metadata log"},
		quorumAtRisk:     {"QuorumAtRisk"},
		nodeFlapping:     {"NodeFlapping", "nodes are flapping"},
		diskSlow:         {"DiskSlow", "disks are very slow"},
		pathBroken:       {"ReplicaPathBroken", "nodes cannot reach other nodes' replica ports"},
		volumeSlow:       {"VolumeSlow", "volumes have requests that wait long"},
		rebuilding:       {"Rebuild", "lost disks still hold data"},
		resyncOverdue:    {"Rebuild", "disks have replicas that do not catch up"},
		resyncing:        {"Resync", "nodes have replicas that missed writes"},
		diskCorrupting:   {"DiskCorrupting", "disks keep corrupting data"},
		diskNearlyFull:   {"DiskNearlyFull", "disks are nearly full"},
		draining:         {"Drain", "disks are draining"},
		vacating:         {"Drain", "nodes cannot be vacated"},
		diskEmpty:        {"DiskEmpty", "drained or lost disks are empty"},
		serverProblem:    {"ServerProblem", "similar problems are reported by servers"},
		volumeProblem:    {"VolumeProblem", "volumes have a similar problem"},
		policyUnmet:      {"PolicyUnmet", "volumes cannot be placed according to their policy"},
		policyChange:     {"PolicyChange", "volumes are not yet placed according to their policy"},
		mixedTypes:       {"MixedDiskTypes", "volumes are on several types of disk"},
		cloneSlow:        {"CloneSlow", "snapshots or clones are taking a long time to create"},
		revertSlow:       {"RevertSlow", "volumes are taking a long time to revert"},
		loading:          {"Loading", "volumes have an unfinished restore or import"},
		awaitsClaim:      {"AwaitsClaim", "volumes wait for their claims"},
		notReserved:      {"NotReserved", "preallocated volumes lack space"},
		backupFailed:     {"BackupFailed", "volumes have a failed backup"},
		snapshotFailed:   {"SnapshotFailed", "volumes have a failed scheduled snapshot"},
		scheduleOverdue:  {"ScheduleOverdue", "volumes have an overdue schedule"},
		backupLost:       {"NotRestorable", "volumes cannot be restored from their last backup"},
		repositoryAbsent: {"ServerProblem", "servers cannot use a backup target"},
		backupUnverified: {"ScrubOverdue", "volumes have a backup whose scrub is overdue"},
		notBackedUp:      {"NotBackedUp", "volumes are not being backed up"},
		notRestorable:    {"NotRestorable", "claims could not be restored by name"},
		clockSkew:        {"ClockSkew", "servers' clocks differ from the Raft leader's"},
		backupMisdated:   {"ClockSkew", "volumes have a backup that is dated in the future"},
		retentionProblem: {"RetentionStopped", "volumes keep expired snapshots or backups"},
		scrubOverdue:     {"ScrubOverdue", "volumes have an overdue scrub"},
		scrubsBehind:     {"ScrubsBehind", "disks cannot finish their scrubs in time"},
		tooFewNodes:      {"TooFewNodes"},
		sharedFileSystem: {"SharedFileSystem", "file systems hold several disks"},
		settingIgnored:   {"SettingIgnored", "flags of servers have no effect"},
		maintenance:      {"Maintenance", "maintenance periods postpone rebuilds"},
		nodeCordoned:     {"NodeCordoned", "nodes are cordoned"},
		rebalancePaused:  {"RebalancePaused"},
		tlsIncomplete:    {"TLSIncomplete"},
		omittedCauses:    {"Omitted"},
	}[k]
	return about[0], about[1]
}
