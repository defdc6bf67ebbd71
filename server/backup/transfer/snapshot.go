package transfer

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// snapshot takes a snapshot of a volume, under a name that no other call uses. After a failure it deletes
// the snapshot, which the cluster would otherwise finish and keep. series is empty unless it is for a backup.
func (c Cluster) snapshot(ctx context.Context, of *metapb.Volume, name, series string) (*metapb.Volume, error) {
	in := &metapb.CutVolumeRequest{Source: byID(of.GetId()), Volume: &metapb.CreateVolumeRequest{Name: name}, Snapshot: true, BackupSeries: series}
	v, err := callWithin(ctx, quietSnapshotTimeout, c.API.CutVolume, in)
	if apiclient.Transient(err) && ctx.Err() == nil {
		c.noticef("waiting for a snapshot: %v", err)
		v, err = callClone(ctx, of.GetSize(), c.API.CutVolume, in)
	}
	if err != nil {
		ctx, cancel := cleanupContext(ctx)
		defer cancel()
		if left, _ := c.named(ctx, name); left.GetSnapshot() && left.GetSource().GetVolumeId() == of.GetId() {
			_, _ = c.API.DeleteVolume(ctx, &metapb.DeleteVolumeRequest{Volume: byID(left.GetId())}) // or else the next call does
		}
	}
	return v, err
}

// snapshotToCopy is snapshot for a backup or an export, whose user must know if it lacks cached data.
func (c Cluster) snapshotToCopy(ctx context.Context, of *metapb.Volume, name, series string) (*metapb.Volume, error) {
	v, err := c.snapshot(ctx, of, name, series)
	if problem := v.GetSource().GetFlush().GetProblem(); problem != "" {
		c.noticef("the copy of volume %q is only crash-consistent: %s", v.GetSource().GetVolumeName(), problem)
	}
	return v, err
}

// snapshotsOf lists those of a volume's snapshots whose names have a prefix, by name.
func (c Cluster) snapshotsOf(ctx context.Context, volumeID, prefix string) (list []*metapb.Volume, err error) {
	in := &metapb.ListVolumesRequest{Snapshots: true, SourceId: volumeID}
	for {
		page, err := call(ctx, c.API.ListVolumes, in)
		if err != nil {
			return nil, err
		}
		list = append(list, page.GetVolumes()...)
		if in.StartingToken = page.GetNextToken(); in.StartingToken == "" {
			return slices.DeleteFunc(list, func(v *metapb.Volume) bool { return !strings.HasPrefix(v.GetName(), prefix) }), nil
		}
	}
}

// deleteSnapshot deletes a snapshot that this package took, and the attachment that a killed process
// may have left. Another consumer's attachment prevents it, and so does a resync that needs a released
// snapshot.
func (c Cluster) deleteSnapshot(ctx context.Context, snapshot *metapb.Volume, consumer string) error {
	if err := c.detach(ctx, snapshot.GetId(), consumer); err != nil {
		return err
	}
	_, err := call(ctx, c.API.DeleteVolume, &metapb.DeleteVolumeRequest{Volume: byID(snapshot.GetId()), UnlessNeeded: true})
	return err
}

// discard is deleteSnapshot for a caller whose result does not depend on it.
func (c Cluster) discard(ctx context.Context, snapshot *metapb.Volume, consumer string) {
	ctx, cancel := cleanupContext(ctx)
	defer cancel()
	if err := c.deleteSnapshot(ctx, snapshot, consumer); errors.Is(err, block.ErrInUse) {
		c.noticef("snapshot %s is kept for now: %v", snapshot.GetName(), err)
	} else if err != nil {
		c.noticef("snapshot %s is no longer needed, but could not be deleted: %v", snapshot.GetName(), err)
	}
}

// release lets the cluster reclaim a snapshot that this package took, and that holds no unsaved data. It
// reports whether the snapshot has become a baseline, so that the next backup does not need it.
func (c Cluster) release(ctx context.Context, snapshot *metapb.Volume) (replaced bool) {
	ctx, cancel := cleanupContext(ctx)
	defer cancel()
	released, err := call(ctx, c.API.ReleaseSnapshot, &metapb.ReleaseSnapshotRequest{SnapshotId: snapshot.GetId()})
	if err != nil && !errors.Is(err, block.ErrNotFound) {
		c.noticef("the cluster cannot delete snapshot %s when its space is needed: %v", snapshot.GetName(), err)
	}
	return released.ServesAsBaseline()
}

const (
	// clonedPerMinute is the slowest expected cloning, in bytes: 57 µs for each fragment of 4 KiB.
	// Servers report no progress of a clone, so a wait assumes the worst fragmentation.
	clonedPerMinute = 4 << 30
	// requestEvery is how often a wait repeats its request. The leader removes a pending snapshot
	// that nobody has requested for an hour.
	requestEvery = 5 * time.Minute
)

// CloneTime returns how long the servers may need to clone a fully fragmented volume.
func CloneTime(size int64) time.Duration { return time.Duration(size/clonedPerMinute) * time.Minute }

type keepAliveKey struct{}

// WithKeepAlive returns a context in which AwaitClone calls alive before each request, so that a
// watchdog does not end the wait.
func WithKeepAlive(ctx context.Context, alive func()) context.Context {
	return context.WithValue(ctx, keepAliveKey{}, alive)
}

func keepAlive(ctx context.Context) {
	if alive, ok := ctx.Value(keepAliveKey{}).(func()); ok {
		alive()
	}
}

// AwaitClone repeats an idempotent request for a snapshot or a revert while it runs into its timeout,
// for at most limit in total.
func AwaitClone(ctx context.Context, limit time.Duration, request func(timeout time.Duration) (*metapb.Volume, error)) (*metapb.Volume, error) {
	for ; ; limit -= requestEvery {
		keepAlive(ctx)
		began := time.Now()
		v, err := request(min(limit, requestEvery))
		timedOut := apiclient.Transient(err) && time.Since(began) > requestEvery/2 // the leader answers a little early
		if !timedOut || limit <= requestEvery || ctx.Err() != nil {
			return v, err
		}
	}
}

// callClone makes a call that waits for a clone of a volume of the given size.
func callClone[In any](ctx context.Context, size int64, method rpc[In, *metapb.Volume], in In) (*metapb.Volume, error) {
	return AwaitClone(ctx, snapshotTimeout+CloneTime(size), func(timeout time.Duration) (*metapb.Volume, error) {
		return callWithin(ctx, timeout, method, in)
	})
}
