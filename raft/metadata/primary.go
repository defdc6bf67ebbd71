package metadata

import (
	"cmp"
	"fmt"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func (d *draft) grantPrimary(c *metapb.GrantPrimary) (*metapb.Grant, error) {
	v, err := d.findFinished(c.VolumeId)
	if err != nil {
		return nil, err
	}
	n := d.Node(c.Node)
	if n == nil {
		return nil, fmt.Errorf("%w: node %.300q is not registered", block.ErrNotFound, c.Node)
	}
	if n.Process != c.Process {
		return nil, fmt.Errorf("%w: node %q runs another server process now", block.ErrStale, c.Node)
	}
	if now := v.grant.GetGeneration(); c.Resigned > 0 && c.Resigned != now {
		return nil, fmt.Errorf("%w: volume %q is in generation %d, not in generation %d", block.ErrStale, v.Name, now, c.Resigned)
	}
	next := v.changed()
	next.grant = &metapb.Grant{Generation: v.grant.GetGeneration() + 1, Node: c.Node, Process: c.Process, Orderly: c.Resigned > 0}
	next.grant.Pinned = v.grant.GetPinned() && v.grant.Node == c.Node
	d.pruneReplicas(next)
	d.store(next)
	why := ""
	if c.Why != "" {
		why = ", because " + c.Why
	}
	d.emitVolume(PrimaryGranted, next, c.Node, "node %q is the primary of volume %q in generation %d%s", c.Node, v.Name, next.grant.Generation, why)
	return next.grant, nil
}

// pinPrimary records that an operator chose a volume's primary. The pin ends with a grant to
// another node.
func (d *draft) pinPrimary(c *metapb.PinPrimary) (*metapb.Grant, error) {
	v, err := d.findFinished(c.VolumeId)
	if err != nil {
		return nil, err
	}
	if v.unserved() || v.grant.Node != c.Node {
		return nil, fmt.Errorf("%w: node %.300q is not the primary of volume %q", block.ErrStale, c.Node, v.Name)
	}
	if !v.grant.Pinned {
		v = v.changed()
		v.grant = proto.CloneOf(v.grant)
		v.grant.Pinned = true
		d.store(v)
	}
	return v.grant, nil
}

// applyFenced applies a primary's command. Each success raises the version, so
// that a later one at the same version is refused and its outcome thereby known.
func (d *draft) applyFenced(c *metapb.FencedCommand) (*metapb.Volume, error) {
	v, err := d.find(c.Fence.GetVolumeId())
	if err != nil {
		return nil, err
	}
	if err := cmp.Or(v.checkFence(c.Fence), v.finished()); err != nil {
		return nil, err
	}
	takeover := c.GetTakeover()
	if takeover == nil && !v.grant.Opened {
		return nil, fmt.Errorf("%w: volume %q was not taken over in generation %d yet", block.ErrPrecondition, v.Name, v.grant.Generation)
	}
	next := v.changed()
	switch k := c.GetKind().(type) {
	case *metapb.FencedCommand_Takeover:
		err = d.takeover(next, takeover)
	case *metapb.FencedCommand_CommitExtentGroups:
		err = d.commitExtentGroups(next, k.CommitExtentGroups)
	case *metapb.FencedCommand_ConfirmSize:
		err = d.confirmSize(next, k.ConfirmSize.GetSize())
	case *metapb.FencedCommand_ConfirmDetach:
		err = d.confirmDetach(next, k.ConfirmDetach.GetAttachmentId())
	case *metapb.FencedCommand_MarkOut:
		err = d.markOut(next, k.MarkOut)
	case *metapb.FencedCommand_MarkIn:
		err = d.markIn(next, k.MarkIn.GetReplica())
	case *metapb.FencedCommand_MoveExtentGroup:
		err = d.moveExtentGroups(next, k.MoveExtentGroup)
	case *metapb.FencedCommand_TakeClone:
		err = d.takeClone(next, k.TakeClone)
	case *metapb.FencedCommand_FinishClone:
		err = d.finishClone(next, k.FinishClone)
	case *metapb.FencedCommand_DropReplica:
		err = d.dropReplica(next, k.DropReplica)
	case *metapb.FencedCommand_ConfirmWriteThrough:
		err = d.confirmWriteThrough(next)
	}
	if err != nil {
		return nil, err
	}
	return d.store(next), nil
}

func (v *volume) checkFence(f *metapb.Fence) error {
	if v.unserved() || f.Generation != v.grant.Generation {
		return fmt.Errorf("%w: volume %q is in generation %d with primary %q, not in generation %d",
			block.ErrStale, v.Name, v.grant.GetGeneration(), v.grant.GetNode(), f.Generation)
	}
	if f.Version != v.Version {
		return fmt.Errorf("%w: volume %q is at version %d, not %d: read the whole map again", block.ErrStale, v.Name, v.Version, f.Version)
	}
	return nil
}

// takeover applies a whole takeover atomically: a primary that dies half-way must not leave a new
// incarnation recorded without the matching rise of the cache epoch.
func (d *draft) takeover(v *volume, c *metapb.Takeover) error {
	replicas := make([]*metapb.Replica, 0, len(c.Replicas))
	for _, m := range c.Replicas {
		next, err := d.admit(v, m)
		if err != nil {
			return err
		}
		replicas = append(replicas, next)
	}
	if err := sortReplicas(v, replicas); err != nil {
		return err
	}
	old, leaves := v.records, false
	v.records = replicas
	for _, m := range old {
		now := v.record(m.DiskId)
		if now == nil {
			return fmt.Errorf("%w: the takeover of volume %q omits replica %s", block.ErrInvalid, v.Name, m.DiskId)
		}
		if m.State == metapb.Replica_IN && now.State == metapb.Replica_OUT {
			leaves = true
			if d.rules.marksReplicasOut() {
				d.emitReplica(MemberLeft, v, now, "when the primary opened the volume, the replica was unreachable or may have lost writes")
			}
		}
	}
	if leaves {
		if err := d.checkInReplicas(v); err != nil {
			return err
		}
	}
	if !v.grant.Opened {
		v.grant = proto.CloneOf(v.grant)
		v.grant.Opened = true
		d.emitVolume(PrimaryOpened, v, v.grant.Node, "node %q took over volume %q in generation %d", v.grant.Node, v.Name, v.grant.Generation)
	}
	if c.RaiseCacheEpoch {
		v.CacheEpoch++
		d.emitVolume(CacheEpochRaised, v, v.grant.Node,
			"volume %q may have lost writes that were not flushed: older sessions are refused, cache epoch %d", v.Name, v.CacheEpoch)
	}
	return nil
}

// admit returns a replica's record after a takeover.
func (d *draft) admit(v *volume, m *metapb.Replica) (*metapb.Replica, error) {
	id, err := parseDisk(m.GetDiskId())
	if err != nil {
		return nil, err
	}
	if d.Disk(id) == nil {
		return nil, fmt.Errorf("%w: volume %q cannot have replica %s: no such disk", block.ErrNotFound, v.Name, id)
	}
	old := v.record(m.DiskId)
	next := record(m, old.GetMovedGeneration())
	next.Stamp = max(next.Stamp, old.GetStamp())
	switch now := m.AdmittedGeneration == v.grant.Generation; {
	case m.State == metapb.Replica_IN && now:
		if old.GetState() == metapb.Replica_OUT && v.hasDataOn(d.number(m.DiskId)) {
			return nil, fmt.Errorf("%w: replica %s of volume %q is marked out: it must resync before it is admitted",
				block.ErrPrecondition, id, v.Name)
		}
		return next, checkAdmission(v, m)
	case old == nil:
		return nil, fmt.Errorf("%w: disk %s has no replica of volume %q and is not admitted in generation %d",
			block.ErrInvalid, id, v.Name, v.grant.Generation)
	case m.State == metapb.Replica_IN && (old.State != metapb.Replica_IN || m.AdmittedGeneration != old.AdmittedGeneration):
		return nil, fmt.Errorf("%w: replica %s of volume %q is neither admitted in generation %d nor as recorded (%s, admitted in %d)",
			block.ErrInvalid, id, v.Name, v.grant.Generation, old.State, old.AdmittedGeneration)
	case m.State == metapb.Replica_STATE_UNSPECIFIED:
		return nil, fmt.Errorf("%w: replica %s of volume %q has no state", block.ErrInvalid, id, v.Name)
	}
	next.Incarnation, next.AdmittedGeneration, next.Chosen = old.Incarnation, old.AdmittedGeneration, old.Chosen && m.State == metapb.Replica_IN
	next.RolledBack = old.RolledBack && m.State == metapb.Replica_IN
	return next, nil
}

// checkAdmission refuses an admission without a valid incarnation.
func checkAdmission(v *volume, m *metapb.Replica) error {
	if m.GetIncarnation() == nil {
		return fmt.Errorf("%w: replica %s of volume %q is admitted without an incarnation", block.ErrInvalid, m.DiskId, v.Name)
	}
	if err := checkIncarnation(m.Incarnation); err != nil {
		return fmt.Errorf("replica %s of volume %q: %w", m.DiskId, v.Name, err)
	}
	return nil
}

func (d *draft) confirmSize(v *volume, size int64) error {
	if err := block.ValidateSize(size); err != nil {
		return fmt.Errorf("volume %q: %w", v.Name, err)
	}
	if size < v.Size || size > v.WantedSize {
		return fmt.Errorf("%w: volume %q cannot be confirmed at %d bytes: its size is %d and the requested size is %d",
			block.ErrInvalid, v.Name, size, v.Size, v.WantedSize)
	}
	if size > v.Size {
		d.emitVolume(VolumeGrown, v, v.grant.Node, "volume %q grew from %d to %d bytes", v.Name, v.Size, size)
	}
	v.Size = size
	return nil
}

func (d *draft) confirmDetach(v *volume, id string) error {
	i := v.attachment(id)
	if i < 0 {
		return nil
	}
	if !v.attachments[i].Revoking {
		return fmt.Errorf("%w: no detach of volume %q from node %q was requested", block.ErrPrecondition, v.Name, v.attachments[i].Node)
	}
	d.detach(v, i)
	return nil
}
