package view

import (
	"strings"
	"time"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// Volumes as -o json shows them.
type (
	Volume struct {
		ID            string         `json:"id"`
		Name          string         `json:"name"`
		Size          int64          `json:"size"`
		WantedSize    int64          `json:"wanted_size,omitempty"` // while it grows
		Used          int64          `json:"used,omitempty"`        // bytes on disk, all replicas; list and show only
		Exclusive     *int64         `json:"exclusive,omitempty"`   // the part of Used that is not shared, if measured
		Policy                       // in effect
		WantedPolicy  *Policy        `json:"wanted_policy,omitempty"` // while it differs
		Rack          string         `json:"rack,omitempty"`          // required (access rack) or preferred rack
		Format        string         `json:"format,omitempty"`        // state of mkfs: started or done
		Version       uint64         `json:"version"`
		CacheEpoch    uint64         `json:"cache_epoch"`
		CreatedAt     time.Time      `json:"created_at,omitzero"`
		Snapshot      bool           `json:"snapshot,omitempty"`
		Source        *Source        `json:"source,omitempty"`
		Claim         *Claim         `json:"claim,omitempty"`
		FormerClaim   *Claim         `json:"former_claim,omitempty"` // of a volume that has lost its claim
		Load          *Load          `json:"load,omitempty"`
		Standby       *Standby       `json:"standby,omitempty"`
		RevertingTo   string         `json:"reverting_to,omitempty"` // the snapshot's name, until the revert has finished
		Deletion      *Deletion      `json:"deletion,omitempty"`
		AwaitsClaim   bool           `json:"awaits_claim,omitempty"`   // it is undeleted or assigned, and its claim is yet to be created
		BeforeRestore string         `json:"before_restore,omitempty"` // the snapshot that its latest restore in place took
		Schedules     *Schedules     `json:"schedules,omitempty"`
		Restorability *Restorability `json:"restorability,omitempty"` // list and show only
	}
	// Deletion describes a volume that can be undeleted.
	Deletion struct {
		DeletedAt time.Time `json:"deleted_at"`
		PurgeAt   time.Time `json:"purge_at,omitzero"` // absent after a quorum recovery
	}
	// Claim is the Kubernetes claim that a volume belongs to, or waits for.
	Claim struct {
		Namespace string `json:"namespace"`
		Name      string `json:"name"`
		Temporary bool   `json:"temporary,omitempty"` // of a pod or a data mover
	}
	Policy struct {
		Replicas   uint32 `json:"replicas"`
		Spread     string `json:"spread"`
		Access     string `json:"access"`
		Durability string `json:"durability"`
		OnFull     string `json:"on_full"`
		BlockSize  uint32 `json:"block_size"`
		Type       string `json:"type,omitempty"` // of the disks; absent: any
		Encrypted  bool   `json:"encrypted,omitempty"`
		IOPS       uint64 `json:"iops,omitempty"`       // absent: unlimited
		Throughput uint64 `json:"throughput,omitempty"` // bytes per second; absent: unlimited
		Checksums  bool   `json:"checksums"`
		Locality   string `json:"locality,omitempty"` // absent: none

		Preallocate bool `json:"preallocate,omitempty"`

		SnapshotSchedule string `json:"snapshot_schedule,omitempty"`
		SnapshotKeep     uint32 `json:"snapshot_keep,omitempty"` // absent: 7
		BackupSchedule   string `json:"backup_schedule,omitempty"`
		BackupKeep       uint32 `json:"backup_keep,omitempty"`   // absent: 7
		BackupTarget     string `json:"backup_target,omitempty"` // absent: default
		ScheduleGroup    string `json:"schedule_group,omitempty"`

		BackupKeepDaily   uint32 `json:"backup_keep_daily,omitempty"`
		BackupKeepWeekly  uint32 `json:"backup_keep_weekly,omitempty"`
		BackupKeepMonthly uint32 `json:"backup_keep_monthly,omitempty"`
		BackupPolicy      string `json:"backup_policy,omitempty"` // absent: inherit
	}
	// Source is the volume that a snapshot or clone was created from.
	Source struct {
		VolumeID   string    `json:"volume_id"`
		VolumeName string    `json:"volume_name"`
		TakenAt    time.Time `json:"taken_at,omitzero"` // writes acknowledged by then are included
		Pending    bool      `json:"pending,omitempty"` // the snapshot or clone is not usable yet
		// Flushed means that the consumers wrote out their caches first. Otherwise the content is only
		// crash-consistent, and FlushProblem says why, if that is known.
		Flushed      bool   `json:"flushed"`
		FlushProblem string `json:"flush_problem,omitempty"`
		Group        string `json:"group,omitempty"` // the name of its group snapshot
	}
	Details struct {
		Volume
		AllocatedExtents int64        `json:"born_extents"`
		Attachments      []Attachment `json:"attachments"`
		Primary          *Primary     `json:"primary,omitempty"`
		ReplicaList      []Replica    `json:"members"`
		Conditions       []Condition  `json:"conditions"`
		Move             *Move        `json:"move,omitempty"`
		Integrity        Integrity    `json:"integrity"`
		AtLimit          string       `json:"at_limit,omitempty"` // the rate limit that it runs at

		Preallocation *Preallocation `json:"preallocation,omitempty"`
	}
	// Move is the planned change to one replica of a volume.
	Move struct {
		FromDisk     string `json:"from_disk,omitempty"` // absent: a replica is added
		ToDisk       string `json:"to_disk,omitempty"`   // absent: a replica is dropped
		ExtentGroups int64  `json:"runs"`                // extent groups left
		Reason       string `json:"reason"`
		Urgent       bool   `json:"urgent,omitempty"` // a write waits for it
	}
	Attachment struct {
		ID        string    `json:"id"`
		Node      string    `json:"node"`
		ReadOnly  bool      `json:"read_only"`
		Shared    bool      `json:"shared,omitempty"`     // other consumers may write too
		NFSClient bool      `json:"nfs_client,omitempty"` // it mounts the file system that the attached node exports
		Detaching bool      `json:"detaching,omitempty"`
		CreatedAt time.Time `json:"created_at,omitzero"`
	}
	Primary struct {
		Node       string `json:"node"`
		Generation uint64 `json:"generation"`
		Opened     bool   `json:"opened"`
		Pinned     bool   `json:"pinned,omitempty"` // an operator chose the node
	}
	Replica struct {
		DiskID      string `json:"disk_id"`
		Node        string `json:"node,omitempty"` // absent: no server has the disk
		Rack        string `json:"rack,omitempty"`
		State       string `json:"state"`               // in: in sync; out: missing writes
		Unreachable bool   `json:"away,omitempty"`      // its server is down or its disk failed
		Used        int64  `json:"used"`                // bytes on disk
		Exclusive   *int64 `json:"exclusive,omitempty"` // the part of Used that is not shared, if measured
		// Generation is the last primary generation in which the replica was in sync.
		Generation   uint64    `json:"generation"`
		LeftAt       time.Time `json:"left_at,omitzero"`  // when it was marked out, if known
		Leaving      bool      `json:"leaving,omitempty"` // its data is moving to other disks
		ExtentGroups int64     `json:"runs"`              // extent groups on this disk
		// RolledBack means that it is marked in, but its disk has older content that is not served.
		RolledBack bool `json:"rolled_back,omitempty"`

		Latency     Latency `json:"latency,omitzero"`      // as the primary sees it
		DiskLatency Latency `json:"disk_latency,omitzero"` // at the disk, of all its volumes
	}
)

// The names of enumerated values, as tables and JSON show them.
var (
	replicaStates = map[metapb.Replica_State]string{metapb.Replica_IN: "in", metapb.Replica_OUT: "out"}
	formats       = map[metapb.Volume_Format]string{metapb.Volume_STARTED: "started", metapb.Volume_DONE: "done"}
)

// String returns NAMESPACE/NAME, or "" for no claim.
func (c *Claim) String() string {
	if c == nil {
		return ""
	}
	return c.Namespace + "/" + c.Name
}

func policyOf(p *metapb.Policy) Policy {
	return Policy{
		Replicas: p.GetReplicas(), Spread: p.Text("spread"), Access: p.Text("access"),
		Durability: p.Text("durability"), OnFull: p.Text("on-full"), BlockSize: p.GetBlockSize(), Type: p.GetDiskType(),
		Encrypted: p.GetEncrypted(), IOPS: p.GetIops(), Throughput: p.GetThroughput(), Checksums: p.WantsChecksums(),
		Locality: p.Text("locality"), Preallocate: p.GetPreallocate(),
		SnapshotSchedule: p.GetSnapshotSchedule(), SnapshotKeep: p.GetSnapshotKeep(),
		BackupSchedule: p.GetBackupSchedule(), BackupKeep: p.GetBackupKeep(), BackupTarget: p.GetBackupTarget(),
		ScheduleGroup: p.GetScheduleGroup(), BackupPolicy: p.Text("backup-policy"),
		BackupKeepDaily: p.GetBackupKeepDaily(), BackupKeepWeekly: p.GetBackupKeepWeekly(), BackupKeepMonthly: p.GetBackupKeepMonthly(),
	}
}

// VolumeOf converts a volume or a snapshot.
func VolumeOf(v *metapb.Volume) Volume {
	view := Volume{
		ID: v.GetId(), Name: v.GetName(), Size: v.GetPolicy().UsableSize(v.GetSize()), Used: v.GetUsed(), Policy: policyOf(v.GetPolicy()),
		Rack: v.GetRack(), Format: formats[v.GetFormat()],
		Version: v.GetVersion(), CacheEpoch: v.GetCacheEpoch(), CreatedAt: Time(v.GetCreatedAt()),
	}
	if v != nil { // the getter cannot tell zero from not measured
		view.Exclusive = v.Exclusive
	}
	if v.GetWantedSize() > v.GetSize() {
		view.WantedSize = v.GetPolicy().UsableSize(v.GetWantedSize())
	}
	if p := v.GetWantedPolicy(); p != nil {
		wanted := policyOf(p)
		view.WantedPolicy = &wanted
	}
	view.Snapshot, view.Schedules = v.GetSnapshot(), schedulesOf(v.GetSchedules())
	view.Load, view.Standby = loadOf(v), standbyOf(v, time.Now())
	view.AwaitsClaim, view.BeforeRestore = v.GetBinding() == metapb.Volume_AWAITS_CLAIM, v.GetOverwrite().GetSnapshotName()
	if d := v.GetDeletion(); d != nil {
		view.Name, view.Deletion = d.GetName(), &Deletion{Time(d.GetDeletedAt()), Time(d.GetPurgeAt())}
	}
	if r := v.GetRevert(); r.GetPending() {
		view.RevertingTo = r.GetSnapshotName()
	}
	if s := v.GetSource(); s != nil {
		view.Source = &Source{
			VolumeID: s.GetVolumeId(), VolumeName: s.GetVolumeName(), TakenAt: Time(s.GetTakenAt()), Pending: s.GetPending(),
			Flushed: s.GetFlush().Succeeded(), FlushProblem: s.GetFlush().GetProblem(), Group: s.GetGroup().GetName(),
		}
	}
	if c := v.GetClaim(); c != nil {
		view.Claim = &Claim{c.GetNamespace(), c.GetName(), v.GetClaimState().GetTemporary()}
	}
	if c := v.GetClaimState().GetFormer(); c != nil {
		view.FormerClaim = &Claim{Namespace: c.GetNamespace(), Name: c.GetName()}
	}
	return view
}

// DetailsOf converts a volume with its replicas, attachments and problems.
func DetailsOf(r *metapb.GetVolumeResponse) Details {
	d := Details{
		Volume: VolumeOf(r.GetVolume()), AllocatedExtents: r.GetAllocatedExtents(), Integrity: integrityOf(r), Preallocation: preallocationOf(r),
		Attachments: All(AttachmentOf, r.GetAttachments()), ReplicaList: []Replica{}, Conditions: All(ConditionOf, r.GetConditions()),
	}
	d.Restorability, d.AtLimit = RestorabilityOf(r.GetRestorability()), r.GetAtLimit()
	if g := r.GetGrant(); g.GetNode() != "" {
		d.Primary = &Primary{g.GetNode(), g.GetGeneration(), g.GetOpened(), g.GetPinned()}
	}
	if m := r.GetMove(); m != nil {
		d.Move = &Move{m.GetFromDisk(), m.GetToDisk(), int64(len(m.GetExtentGroups())), strings.ToLower(m.GetReason().String()), m.GetUrgent()}
	}
	for i, m := range r.GetReplicas() {
		view := Replica{DiskID: m.GetDiskId(), State: replicaStates[m.GetState()], Generation: m.GetAdmittedGeneration(), RolledBack: m.GetRolledBack()}
		if at := r.GetPlaces(); i < len(at) {
			view.Node, view.Rack, view.Unreachable, view.LeftAt = at[i].GetNode(), at[i].GetRack(), at[i].GetUnreachable(), Time(at[i].GetLeftAt())
			view.Used, view.Exclusive, view.Leaving, view.ExtentGroups = at[i].GetUsed(), at[i].Exclusive, m.GetLeaving(), at[i].GetExtentGroups()
			view.Latency, view.DiskLatency = LatencyOf(at[i].GetLatency()), LatencyOf(at[i].GetDiskLatency())
			d.Used += view.Used
		}
		d.ReplicaList = append(d.ReplicaList, view)
	}
	d.Exclusive = totalExclusive(d.ReplicaList)
	return d
}

// InSync reports whether the metadata counts the replica as having all writes.
func (m Replica) InSync() bool { return m.State == replicaStates[metapb.Replica_IN] }

// totalExclusive returns nil unless all replicas have been measured.
func totalExclusive(replicas []Replica) *int64 {
	var sum int64
	for _, m := range replicas {
		if m.Exclusive == nil {
			return nil
		}
		sum += *m.Exclusive
	}
	return &sum
}

// AttachmentOf converts an attachment, without its token.
func AttachmentOf(t *metapb.Attachment) Attachment {
	return Attachment{t.GetId(), t.GetNode(), t.GetReadOnly(), t.GetShared(), t.GetNfsClient(), t.GetRevoking(), Time(t.GetCreatedAt())}
}
