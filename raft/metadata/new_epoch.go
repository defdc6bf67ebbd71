package metadata

import (
	"cmp"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/detail"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	// epochShift puts the epoch in the high bits of generations, versions and cache epochs.
	epochShift = 32
	// MaxEpoch is the highest metadata epoch. It keeps those counters exact in JSON.
	MaxEpoch = 1<<(53-epochShift) - 1
)

// Epoch describes the epoch that a quorum recovery starts.
type Epoch struct {
	// Number must be above every epoch that the cluster has had, not only above the stale state's.
	Number uint64
	// Index is the log index of the new state. It must be above the stale state's; 0 means the next.
	Index uint64
	// Time is informational, in Unix nanoseconds.
	Time int64
	// Keep names the nodes that stay registered, with their keys. The others must join again,
	// because any of them may have been removed since.
	Keep []string
	// Security replaces the security state, unless it is nil.
	Security *metapb.Security
}

// NewEpoch returns the first state of a new epoch, given a state that may be out of date. It has no
// attachments, join tokens or client keys, and all its volumes are closed; see RECOVERY.md.
func NewEpoch(stale *View, e Epoch) (*View, error) {
	switch {
	case stale.cluster == nil:
		return nil, fmt.Errorf("%w: this metadata belongs to no cluster yet: recover from another server or a metadata backup", block.ErrPrecondition)
	case e.Number <= stale.epoch || e.Number > MaxEpoch:
		return nil, fmt.Errorf("%w: the new metadata epoch must be %d to %d, not %d", block.ErrInvalid, stale.epoch+1, MaxEpoch, e.Number)
	case e.Index != 0 && e.Index <= stale.index:
		return nil, fmt.Errorf("%w: the new epoch must start after log index %d, not at %d", block.ErrInvalid, stale.index, e.Index)
	}
	d := &draft{View: *stale.own(), time: e.Time, rules: OldestLevel}
	d.index, d.epoch = cmp.Or(e.Index, stale.index+1), e.Number
	d.emit(&metapb.Event{Type: MetadataRecovered}, "metadata epoch %d starts from the state at index %d of epoch %d: all attachments and tokens are revoked",
		d.epoch, stale.index, stale.epoch)
	for v := range values(d.volumes) {
		d.store(d.close(v, stale.level.writesLayoutRecords()))
	}
	d.raise(stale.level)
	d.forgetNodes(e.Keep)
	d.forgetKeys()
	d.suspendBackupPolicies()
	if e.Security != nil {
		d.security = proto.CloneOf(e.Security)
	}
	if err := Check(&d.View); err != nil {
		return nil, fmt.Errorf("%w: metadata epoch %d cannot start: %v", block.ErrInvalid, e.Number, err)
	}
	return &d.View, nil
}

// floor is above every generation, version and cache epoch of the earlier epochs.
func (v *View) floor() uint64 { return v.epoch << epochShift }

// close returns a volume without a primary, attachments or pending work.
func (d *draft) close(v *volume, recorded bool) *volume {
	next := v.changed()
	if !v.closed() {
		next.Recovery = &metapb.VolumeRecovery{Unfinished: v.pending(), Version: v.Version, Generation: v.grant.GetGeneration(), Recorded: recorded}
	}
	next.grant = &metapb.Grant{Generation: max(d.floor(), v.grant.GetGeneration()+1)}
	next.Version, next.CacheEpoch = max(next.Version, next.grant.Generation+1), max(d.floor(), v.CacheEpoch+1)
	for _, a := range v.attachments {
		d.countAttachment(a.Node, -1)
	}
	next.attachments, next.Share, next.move, next.PendingClones = nil, nil, nil, nil
	next.suspendLoad()
	next.suspendRetention()
	next.suspendDeletion()
	if v.pending() && v.group() != nil { // the disks may hold members of different attempts
		next.Source.Group = nil
	}
	if next.Source != nil { // a pending clone is kept, since it may have been finished and written since
		next.Source.Pending = false
	}
	if next.Revert != nil {
		next.Revert.Pending = false
	}
	if next.Integrity != nil {
		next.Integrity.Running = nil
	}
	// Only a primary can grow the replicas, so a resize in progress must be requested again.
	d.addProvisioned(next.Volume, v.Size-v.WantedSize)
	next.WantedSize = v.Size
	for index := range entries(v.extentGroups) {
		if int64(index) >= d.Geometry().ExtentGroups(v.Size) {
			next.extentGroups = next.extentGroups.Delete(index)
			next.recountReplicas()
		}
	}
	return next
}

// forgetNodes frees the names of all nodes but the kept ones, and orphans their disks.
func (d *draft) forgetNodes(keep []string) {
	for name, n := range entries(d.nodes) {
		if !slices.Contains(keep, name) {
			d.nodes, d.outages = d.nodes.Delete(name), d.outages.Delete(name)
			d.orphanDisks(name, nil, fmt.Sprintf("node %q has not joined%s%d", name, detail.AwaitedInEpoch, d.epoch))
		} else if n.Readmission != nil { // the recovered directory takes the registered id, which may be retired
			n = proto.CloneOf(n)
			n.Readmission = nil
			d.nodes = d.nodes.Set(name, n)
		}
	}
}

// forgetKeys deletes all join tokens and all keys but those of the remaining nodes, because any of
// them may have been revoked since.
func (d *draft) forgetKeys() {
	if d.security == nil {
		return
	}
	d.editSecurity().Tokens = nil
	d.security.Version = max(d.security.Version, d.floor())
	d.deleteCredentials(func(c *metapb.Credential) bool { return !isServer(c) || d.Node(c.Identity.Name) == nil })
}

// WithoutTombstonesAfter returns the state without the tombstones of log entries after index. A
// recovery replays entries that may never have been committed, and the lost voters may have gone on
// serving such a volume. Without its tombstone, disks keep its images and the inventory adopts them.
func (v *View) WithoutTombstonesAfter(index uint64) *View {
	w := v.own()
	for id, deleted := range entries(v.tombstones) {
		if deleted > index {
			w.tombstones = w.tombstones.Delete(id)
		}
	}
	return w
}
