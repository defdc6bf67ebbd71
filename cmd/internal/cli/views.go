package cli

import (
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// The objects as -o json shows them; see app.print for the rules.
type (
	volumeView struct {
		ID           string         `json:"id"`
		Name         string         `json:"name"`
		Size         int64          `json:"size"`
		WantedSize   int64          `json:"wanted_size,omitempty"` // while it grows
		Used         int64          `json:"used,omitempty"`        // bytes on disk, all replicas; list and show only
		Exclusive    *int64         `json:"exclusive,omitempty"`   // the part of Used that is not shared, if measured
		policyView                  // in effect
		WantedPolicy *policyView    `json:"wanted_policy,omitempty"` // while it differs
		Rack         string         `json:"rack,omitempty"`          // required (access rack) or preferred rack
		Format       string         `json:"format,omitempty"`        // state of mkfs: started or done
		Version      uint64         `json:"version"`
		CacheEpoch   uint64         `json:"cache_epoch"`
		CreatedAt    time.Time      `json:"created_at,omitzero"`
		Snapshot     bool           `json:"snapshot,omitempty"`
		Source       *sourceView    `json:"source,omitempty"`
		Claim        *claimView     `json:"claim,omitempty"`
		Load         *loadView      `json:"load,omitempty"`
		RevertingTo  string         `json:"reverting_to,omitempty"` // the snapshot's name, until the revert has finished
		Schedules    *schedulesView `json:"schedules,omitempty"`
	}
	// claimView is the Kubernetes claim that a volume was created for.
	claimView struct {
		Namespace string `json:"namespace"`
		Name      string `json:"name"`
	}
	policyView struct {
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

		SnapshotSchedule string `json:"snapshot_schedule,omitempty"`
		SnapshotKeep     uint32 `json:"snapshot_keep,omitempty"` // absent: 7
		BackupSchedule   string `json:"backup_schedule,omitempty"`
		BackupKeep       uint32 `json:"backup_keep,omitempty"`   // absent: 7
		BackupTarget     string `json:"backup_target,omitempty"` // absent: default
	}
	// sourceView is the volume that a snapshot or clone was created from.
	sourceView struct {
		VolumeID   string    `json:"volume_id"`
		VolumeName string    `json:"volume_name"`
		TakenAt    time.Time `json:"taken_at,omitzero"` // writes acknowledged by then are included
		Pending    bool      `json:"pending,omitempty"` // the snapshot or clone is not usable yet
	}
	volumeDetails struct {
		volumeView
		BornExtents int64            `json:"born_extents"`
		Attachments []attachmentView `json:"attachments"`
		Primary     *primaryView     `json:"primary,omitempty"`
		Members     []memberView     `json:"members"`
		Conditions  []conditionView  `json:"conditions"`
		Move        *replicaMoveView `json:"move,omitempty"`
		Integrity   integrityView    `json:"integrity"`
	}
	// replicaMoveView is the planned change to one replica of a volume.
	replicaMoveView struct {
		FromDisk string `json:"from_disk,omitempty"` // absent: a replica is added
		ToDisk   string `json:"to_disk,omitempty"`   // absent: a replica is dropped
		Runs     int64  `json:"runs"`                // extent groups left
		Reason   string `json:"reason"`
		Urgent   bool   `json:"urgent,omitempty"` // a write waits for it
	}
	// movedView has the primary's node at the same JSON path as volumeDetails.
	movedView struct {
		volumeView
		Primary struct {
			Node string `json:"node"`
		} `json:"primary"`
	}
	attachmentView struct {
		ID        string    `json:"id"`
		Node      string    `json:"node"`
		ReadOnly  bool      `json:"read_only"`
		Shared    bool      `json:"shared,omitempty"` // other consumers may write too
		Detaching bool      `json:"detaching,omitempty"`
		CreatedAt time.Time `json:"created_at,omitzero"`
	}
	primaryView struct {
		Node       string `json:"node"`
		Generation uint64 `json:"generation"`
		Opened     bool   `json:"opened"`
		Pinned     bool   `json:"pinned,omitempty"` // an operator chose the node
	}
	memberView struct {
		DiskID    string `json:"disk_id"`
		Node      string `json:"node,omitempty"` // absent: no server has the disk
		Rack      string `json:"rack,omitempty"`
		State     string `json:"state"`               // in: in sync; out: missing writes
		Away      bool   `json:"away,omitempty"`      // its server is down or its disk failed
		Used      int64  `json:"used"`                // bytes on disk
		Exclusive *int64 `json:"exclusive,omitempty"` // the part of Used that is not shared, if measured
		// Generation is the last primary generation in which the replica was in sync.
		Generation uint64    `json:"generation"`
		LeftAt     time.Time `json:"left_at,omitzero"`  // when it was marked out, if known
		Leaving    bool      `json:"leaving,omitempty"` // its data is moving to other disks
		Runs       int64     `json:"runs"`              // extent groups on this disk
		// RolledBack means that it is marked in, but its disk has older content that is not served.
		RolledBack bool `json:"rolled_back,omitempty"`
	}
	eventView struct {
		Index      uint64    `json:"index"`
		Ordinal    uint32    `json:"ordinal,omitempty"`
		Time       time.Time `json:"time"`
		Type       string    `json:"type"`
		VolumeID   string    `json:"volume_id,omitempty"`
		VolumeName string    `json:"volume_name,omitempty"`
		Node       string    `json:"node,omitempty"`
		DiskID     string    `json:"disk_id,omitempty"`
		Message    string    `json:"message"`
		Actor      string    `json:"actor,omitempty"` // ROLE:NAME of the caller, if recorded
	}
	conditionView struct {
		Severity string `json:"severity"`
		Object   object `json:"object"`
		Problem  string `json:"problem"`
		Remedy   string `json:"remedy"`
	}
)

// The names of enumerated values, as tables and JSON show them.
var (
	diskStates   = map[metapb.Disk_State]string{metapb.Disk_ONLINE: "online", metapb.Disk_FAILED: "failed", metapb.Disk_FULL: "full"}
	memberStates = map[metapb.Member_State]string{metapb.Member_IN: "in", metapb.Member_OUT: "out"}
	formats      = map[metapb.Volume_Format]string{metapb.Volume_STARTED: "started", metapb.Volume_DONE: "done"}
	roles        = map[metapb.Node_Role]string{metapb.Node_LEADER: "leader", metapb.Node_VOTER: "voter", metapb.Node_LEARNER: "learner"}
)

func viewPolicy(p *metapb.Policy) policyView {
	return policyView{
		Replicas: p.GetReplicas(), Spread: p.Text("spread"), Access: p.Text("access"),
		Durability: p.Text("durability"), OnFull: p.Text("on-full"), BlockSize: p.GetBlockSize(), Type: p.GetDiskType(),
		Encrypted: p.GetEncrypted(), IOPS: p.GetIops(), Throughput: p.GetThroughput(), Checksums: p.WantsChecksums(),
		SnapshotSchedule: p.GetSnapshotSchedule(), SnapshotKeep: p.GetSnapshotKeep(),
		BackupSchedule: p.GetBackupSchedule(), BackupKeep: p.GetBackupKeep(), BackupTarget: p.GetBackupTarget(),
	}
}

func viewVolume(v *metapb.Volume) volumeView {
	view := volumeView{
		ID: v.GetId(), Name: v.GetName(), Size: v.GetPolicy().UsableSize(v.GetSize()), Used: v.GetUsed(), policyView: viewPolicy(v.GetPolicy()),
		Rack: v.GetRack(), Format: formats[v.GetFormat()],
		Version: v.GetVersion(), CacheEpoch: v.GetCacheEpoch(), CreatedAt: unixTime(v.GetCreatedAt()),
	}
	if v != nil { // the getter cannot tell zero from not measured
		view.Exclusive = v.Exclusive
	}
	if v.GetWantedSize() > v.GetSize() {
		view.WantedSize = v.GetPolicy().UsableSize(v.GetWantedSize())
	}
	if p := v.GetWantedPolicy(); p != nil {
		wanted := viewPolicy(p)
		view.WantedPolicy = &wanted
	}
	view.Snapshot, view.Schedules = v.GetSnapshot(), viewSchedules(v.GetSchedules())
	view.Load = viewLoad(v)
	if r := v.GetRevert(); r.GetPending() {
		view.RevertingTo = r.GetSnapshotName()
	}
	if s := v.GetSource(); s != nil {
		view.Source = &sourceView{s.GetVolumeId(), s.GetVolumeName(), unixTime(s.GetTakenAt()), s.GetPending()}
	}
	if c := v.GetClaim(); c != nil {
		view.Claim = &claimView{c.GetNamespace(), c.GetName()}
	}
	return view
}

// text returns NAMESPACE/NAME, or "-" for no claim.
func (c *claimView) text() string {
	if c == nil {
		return "-"
	}
	return text.Quote(c.Namespace + "/" + c.Name)
}

// when describes the point in time that the snapshot or clone captures.
func (m *sourceView) when() string {
	if m.Pending {
		return "being created"
	}
	return "as of " + m.TakenAt.Local().Format(time.DateTime)
}

func viewDetails(r *metapb.GetVolumeResponse) volumeDetails {
	d := volumeDetails{
		volumeView: viewVolume(r.GetVolume()), BornExtents: r.GetBornExtents(), Integrity: viewIntegrity(r),
		Attachments: []attachmentView{}, Members: []memberView{}, Conditions: viewAll(viewCondition, r.GetConditions()),
	}
	for _, t := range r.GetAttachments() {
		d.Attachments = append(d.Attachments, viewAttachment(t))
	}
	if g := r.GetGrant(); g.GetNode() != "" {
		d.Primary = &primaryView{g.GetNode(), g.GetGeneration(), g.GetOpened(), g.GetPinned()}
	}
	if m := r.GetMove(); m != nil {
		d.Move = &replicaMoveView{m.GetFromDisk(), m.GetToDisk(), int64(len(m.GetRuns())), strings.ToLower(m.GetReason().String()), m.GetUrgent()}
	}
	for i, m := range r.GetMembers() {
		view := memberView{DiskID: m.GetDiskId(), State: memberStates[m.GetState()], Generation: m.GetAdmittedGeneration(), RolledBack: m.GetRolledBack()}
		if at := r.GetPlaces(); i < len(at) { // an older server sends no places
			view.Node, view.Rack, view.Away, view.LeftAt = at[i].GetNode(), at[i].GetRack(), at[i].GetAway(), unixTime(at[i].GetLeftAt())
			view.Used, view.Exclusive, view.Leaving, view.Runs = at[i].GetUsed(), at[i].Exclusive, m.GetLeaving(), at[i].GetRuns()
			d.Used += view.Used
		}
		d.Members = append(d.Members, view)
	}
	d.Exclusive = totalExclusive(d.Members)
	return d
}

// inSync reports whether the metadata counts the replica as having all writes.
func (m memberView) inSync() bool { return m.State == memberStates[metapb.Member_IN] }

// totalExclusive returns nil unless all replicas have been measured.
func totalExclusive(replicas []memberView) *int64 {
	var sum int64
	for _, m := range replicas {
		if m.Exclusive == nil {
			return nil
		}
		sum += *m.Exclusive
	}
	return &sum
}

func viewCondition(c *metapb.Condition) conditionView {
	return conditionView{severities[c.GetSeverity()], object(c.GetObject()), c.GetProblem(), c.GetRemedy()}
}

func viewEvent(e *metapb.Event) eventView {
	return eventView{
		Index: e.GetIndex(), Ordinal: e.GetOrdinal(), Time: unixTime(e.GetTime()), Type: e.GetType(),
		VolumeID: e.GetVolumeId(), VolumeName: e.GetVolumeName(), Node: e.GetNode(), DiskID: e.GetDiskId(), Message: e.GetMessage(), Actor: e.GetActor(),
	}
}

// viewAll converts a list. The result is never nil, so an empty list is [] in JSON.
func viewAll[P, V any](view func(P) V, list []P) []V {
	views := make([]V, len(list))
	for i, p := range list {
		views[i] = view(p)
	}
	return views
}
