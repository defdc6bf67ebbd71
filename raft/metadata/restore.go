package metadata

import (
	"cmp"
	"fmt"
	"iter"
	"strings"
	"unicode"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// The types of events about loads; see LOADS.md.
const (
	LoadFailed   = "LoadFailed"
	LoadFinished = "LoadFinished"
	fillStarted  = "FillStarted"
)

// Limits on the texts of a load, in bytes.
const (
	maxLoadContent = 512
	MaxLoadFailure = 512
)

// FailureText shortens the cause of a failure to one line that a load accepts.
func FailureText(cause string) string {
	return text.Truncate(strings.Join(strings.FieldsFunc(cause, unicode.IsControl), " "), MaxLoadFailure)
}

// checkNewLoad validates the load of a create command, if it has one.
func checkNewLoad(c *metapb.CreateVolume) error {
	l := c.Load
	switch {
	case l == nil:
		return nil
	case c.Source != "":
		return fmt.Errorf("%w: a snapshot or clone cannot also be restored or imported", block.ErrInvalid)
	case l.Standby != nil:
		return checkNewStandby(l)
	case proto.Equal(l, &metapb.Load{Origin: l.Origin}):
		return checkName("origin of the load", l.Origin, maxLoadContent, control)
	case proto.Equal(l, &metapb.Load{Target: l.Target, Backup: l.Backup, Live: l.Live}):
		return cmp.Or(checkName("backup target", l.Target, maxName, control), checkName("backup's name", l.Backup, maxLoadContent, control))
	}
	return fmt.Errorf("%w: a new load has either an origin, or a target and a backup, and no other field", block.ErrInvalid)
}

// usable returns ErrNotFound for a deleted volume, and ErrPrecondition until a restore or an import
// has filled the volume.
func (v *volume) usable() error {
	if v.deleted() {
		return fmt.Errorf("%w: volume %q was deleted", block.ErrNotFound, v.Deletion.Name)
	}
	if v.Standby() != nil {
		return fmt.Errorf("%w: volume %q is a standby that follows %s: promote it first with `gabion standby promote %s`",
			block.ErrPrecondition, v.Name, v.Load.Content(), v.Id)
	}
	if v.Loading() {
		return fmt.Errorf("%w: volume %q is incomplete, because it is still being loaded from %s: see `gabion volume show %s`",
			block.ErrPrecondition, v.Name, v.Load.Content(), v.Id)
	}
	return nil
}

// admits refuses every consumer but the loader until the volume is loaded.
func (v *volume) admits(node string) error {
	fenced := v.overwriting() && (len(v.PendingClones) > 0 || v.Load.Permanent)
	if s := v.Standby(); v.Loading() && node == v.Load.Loader && !fenced && (s == nil || roundWrites(s)) {
		return nil
	}
	return v.usable()
}

// suspendLoad keeps loaders away from a changed volume whose record may be stale. Quorum recovery
// calls it.
func (v *volume) suspendLoad() {
	if v.Loading() || v.Filling() {
		v.Load.Suspended, v.Load.Loader = true, ""
		v.Load.Finished, v.Load.Live, v.Load.Missing = false, v.Load.Live || v.Filling(), nil
	}
}

// updateLoad keeps the volume's version, because the primary does not use the load.
func (d *draft) updateLoad(c *metapb.UpdateLoadRequest) (*metapb.Volume, error) {
	v, err := d.find(c.VolumeId)
	if err != nil {
		return nil, err
	}
	switch o := v.Overwrite; {
	case o == nil:
	case c.Step == metapb.UpdateLoadRequest_STOP && c.SnapshotId == o.SnapshotId:
		return d.stopOverwrite(v, c)
	case !o.Running && o.Failure == "" && (c.Loader == o.Loader || c.Step == metapb.UpdateLoadRequest_RELEASE) && !v.Loading():
		return v.Volume, nil // a repetition of its last step
	}
	if err := cmp.Or(v.mayUpdateLoad(c), v.recovered()); err != nil {
		return nil, err
	}
	switch {
	case v.Filling() && c.Step == metapb.UpdateLoadRequest_RELEASE:
		return d.releaseFill(v)
	case !v.Loading():
		return v.Volume, nil
	case v.Standby() != nil:
		return d.updateStandby(v, c)
	case v.Load.Live && c.Step == metapb.UpdateLoadRequest_FINISH && c.Offset != 0:
		return d.beginFill(v, c.Offset)
	}
	next := v.annotated()
	if err := next.stepLoad(c); err != nil {
		return nil, err
	}
	switch l := next.Load; {
	case proto.Equal(l, v.Load):
		return v.Volume, nil
	case c.Step == metapb.UpdateLoadRequest_RELEASE:
		d.emitVolume(LoadFinished, next, "", "volume %q was released, although it may lack parts of %s", v.Name, l.Content())
	case c.Step == metapb.UpdateLoadRequest_FINISH:
		d.emitVolume(LoadFinished, next, "", "volume %q was loaded from %s and is ready", v.Name, l.Content())
	case c.Step == metapb.UpdateLoadRequest_FAIL:
		d.emitVolume(LoadFailed, next, "", "loading volume %q failed: %s", v.Name, l.Failure)
	}
	if next.overwriting() && !next.Loading() {
		next = next.changed() // so that the replicas stop describing it as incomplete
		if c.Step == metapb.UpdateLoadRequest_FINISH {
			d.recordRestoration(next)
		}
		next.endOverwrite("")
		if next.Integrity.GetDamage() != nil && d.rules.scrubsAfterRestore() && c.Step == metapb.UpdateLoadRequest_FINISH {
			d.store(next) // the loader has read only one replica, so a scrub must confirm the repair
			return d.startScrub(&metapb.StartScrub{VolumeId: v.Id, Manual: true})
		}
	}
	return d.store(next), nil
}

// mayUpdateLoad checks that the sender of a command is entitled to it. A finished load accepts, and
// ignores, the commands that a retry can repeat.
func (v *volume) mayUpdateLoad(c *metapb.UpdateLoadRequest) error {
	l, begins := v.Load, c.Step == metapb.UpdateLoadRequest_BEGIN
	switch {
	case c.Step > metapb.UpdateLoadRequest_RELEASE && l.GetStandby() == nil:
		return fmt.Errorf("%w: volume %q is no standby: `gabion standby list` shows those", block.ErrPrecondition, v.Name)
	case l == nil:
		return fmt.Errorf("%w: volume %q was not created by a restore or an import", block.ErrPrecondition, v.Name)
	case c.Step == metapb.UpdateLoadRequest_RELEASE:
		if !l.Suspended && !l.Finished {
			return fmt.Errorf("%w: no quorum recovery has suspended the load of volume %q: let it finish, or delete the volume", block.ErrPrecondition, v.Name)
		}
		return nil
	case l.Suspended:
		return fmt.Errorf("%w: a quorum recovery suspended the load of volume %q, which may hold newer data: keep it with `gabion volume release %s`, or delete it",
			block.ErrPrecondition, v.Name, v.Id)
	case c.Step == metapb.UpdateLoadRequest_STOP, c.Step == metapb.UpdateLoadRequest_PROMOTE:
		return nil
	case v.overwriting() && l.Permanent && (c.Step != metapb.UpdateLoadRequest_FAIL || !c.Permanent):
		return fmt.Errorf("%w: the restore of volume %q was stopped: %s", block.ErrStale, v.Name, l.Failure)
	case l.Standby.GetStopped():
		return fmt.Errorf("%w: volume %q no longer follows its source, because of a promotion", block.ErrStale, v.Name)
	case c.Loader != l.Loader && !(begins && (l.Finished || c.Replaces == l.Loader)):
		return fmt.Errorf("%w: another process has taken over loading volume %q", block.ErrStale, v.Name)
	}
	return ValidateNodeName(c.Loader)
}

// stepLoad applies a command to the unfinished load of a volume that is not stored yet.
func (v *volume) stepLoad(c *metapb.UpdateLoadRequest) error {
	l := v.Load
	switch c.Step {
	case metapb.UpdateLoadRequest_BEGIN:
		l.Loader = c.Loader
		return nil
	case metapb.UpdateLoadRequest_PROGRESS:
		if c.Offset < 0 || c.Offset > v.Size {
			return fmt.Errorf("%w: offset %d is outside volume %q, which has %d bytes", block.ErrInvalid, c.Offset, v.Name, v.Size)
		}
		if c.CacheEpoch != v.CacheEpoch {
			return v.loadLost(c.CacheEpoch)
		}
		l.Offset, l.CacheEpoch = max(c.Offset, v.Loaded()), c.CacheEpoch
	case metapb.UpdateLoadRequest_FAIL:
		l.Failure, l.Permanent = c.Failure, c.Permanent
		return checkName("reason for the failure", c.Failure, MaxLoadFailure, control)
	case metapb.UpdateLoadRequest_FINISH:
		switch {
		case l.Offset != v.Size:
			return fmt.Errorf("%w: only %d of the %d bytes of volume %q are loaded", block.ErrPrecondition, l.Offset, v.Size, v.Name)
		case l.CacheEpoch != v.CacheEpoch:
			return v.loadLost(l.CacheEpoch)
		case len(v.attachments) > 0:
			return fmt.Errorf("%w: volume %q is attached to %s: detach it before the load finishes", block.ErrInUse, v.Name, nodesOf(v.attachments))
		}
		l.Finished, l.Live = true, false
	case metapb.UpdateLoadRequest_RELEASE:
		if l.Live {
			l.Loader = metapb.ReleasedLoader
		}
		l.Finished, l.Suspended, l.Live = true, false, false
	default:
		return fmt.Errorf("%w: the update of the load of volume %q names no step", block.ErrInvalid, v.Name)
	}
	l.Failure, l.Permanent = "", false
	return nil
}

func (v *volume) loadLost(epoch uint64) error {
	return fmt.Errorf("%w: the cache epoch of volume %q went from %d to %d while it was being loaded: load it again from the start",
		block.ErrCacheLost, v.Name, epoch, v.CacheEpoch)
}

// Loading yields the volumes with an unfinished load, in id order.
func (v *View) Loading() iter.Seq[*metapb.Volume] { return matching(v.busy, (*volume).Loading) }

func checkLoad(v *View, vol *volume) error {
	l := vol.Load
	switch {
	case l == nil:
	case l.Content() == "" || l.Offset < 0 || l.Offset > vol.Size || l.CacheEpoch > vol.CacheEpoch || l.Suspended && (l.Finished || l.Loader != ""):
		return broken("volume %q of %d bytes has the malformed load %v", vol.Name, vol.Size, l)
	case !vol.Missing().Valid(vol.Size) || vol.Filling() && (!l.Finished || len(vol.PendingClones) > 0):
		return broken("volume %q has malformed missing ranges, or is being cloned before it is filled", vol.Name)
	case l.Standby != nil:
		return checkStandby(v, vol)
	case vol.Loading() && (len(vol.PendingClones) > 0 && !vol.overwriting() || vol.Size != vol.WantedSize):
		return broken("volume %q is being cloned or resized before it is loaded", vol.Name)
	}
	return nil
}
