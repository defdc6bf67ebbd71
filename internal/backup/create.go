package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// cleanupTimeout bounds the last request of an operation that failed or was canceled.
const cleanupTimeout = 5 * time.Second

// CreateOptions are the optional arguments of Create.
type CreateOptions struct {
	// Full reads and uploads all data, so that the backup shares nothing with earlier ones.
	Full bool
	// AllowIncomplete stores zeros for the source's lost blocks. If there are any, Create returns
	// an Incomplete backup together with an *IncompleteError.
	AllowIncomplete bool
	Progress        ProgressFunc
}

// errAgain means that the repository changed, and that a new attempt will choose differently.
var errAgain = errors.New("start again")

// Create backs up a snapshot, building on the newest suitable backup of its volume. If a backup of
// the same snapshot and schedule is unfinished, Create resumes it. If one is finished, Create
// returns it, unless options.Full is set.
func (r *Repository) Create(ctx context.Context, snapshot Snapshot, source Source, options CreateOptions) (Backup, error) {
	if err := snapshot.validate(); err != nil {
		return Backup{}, err
	}
	c := creation{r: r, snapshot: snapshot, source: source, options: options}
	for range maxAttempts {
		k, err := c.attempt(ctx)
		if err == nil {
			return k.public(), k.missing().Err()
		}
		if !errors.Is(err, errAgain) {
			return Backup{}, err
		}
	}
	return Backup{}, fmt.Errorf("%w: the backups of volume %s keep being deleted or damaged; try again, or make a full backup", block.ErrUnavailable, snapshot.VolumeName)
}

// creation is one call of Create.
type creation struct {
	r        *Repository
	snapshot Snapshot
	source   Source
	options  CreateOptions
	catalog  []known // of the group, when the attempt began
}

func (c creation) attempt(ctx context.Context) (known, error) {
	all, err := c.r.catalog(ctx, groupOf(c.snapshot.VolumeID).records())
	if err != nil {
		return known{}, err
	}
	c.snapshot.Follows, c.catalog = c.snapshot.follows(all), slices.Clone(all)
	slices.Reverse(all)
	all = slices.DeleteFunc(all, func(k known) bool {
		return k.suspect || k.VolumeID != c.snapshot.VolumeID || k.Size > c.snapshot.Size
	})
	for _, k := range all {
		if k.state == Finished && c.same(k) && !c.options.Full {
			return k, c.reuse(ctx, k)
		}
	}
	for _, k := range all {
		if k.state != Unfinished || k.salvage != nil || !c.same(k) || c.options.Full && k.Base != "" {
			continue
		}
		// Without a checkpoint, nothing shows that its base was protected in time.
		if saved, err := c.r.readCheckpoint(ctx, k); err == nil {
			return c.resume(ctx, k, saved)
		} else if !isDamage(err) {
			return known{}, err
		}
	}
	base, err := c.chooseBase(ctx, all)
	if err != nil {
		return known{}, err
	}
	k, saved, err := c.start(ctx, base)
	if err != nil {
		return known{}, err
	}
	return c.run(ctx, k, saved)
}

func (c creation) same(k known) bool {
	return k.SnapshotID == c.snapshot.SnapshotID && k.Schedule == c.snapshot.Schedule && k.Size == c.snapshot.Size &&
		c.snapshot.groupRecordedIn(k)
}

// reuse checks that a finished backup of the snapshot is still complete.
func (c creation) reuse(ctx context.Context, k known) error {
	now, err := c.r.loadChecked(ctx, k.id)
	if err == nil && now.state != Finished {
		return errAgain
	}
	if err == nil {
		_, err = c.presentRoot(ctx, k)
	}
	if err == nil {
		err = c.r.checkAlive(ctx, k.id)
	}
	if err != nil {
		return c.abandon(ctx, k, err)
	}
	return c.options.Progress.Report(Progress{ID: k.ID, Offset: k.Size, Size: k.Size})
}

// presentRoot returns the index of a finished backup, if all its objects exist.
func (c creation) presentRoot(ctx context.Context, k known) (table, error) {
	root, err := c.r.readRoot(ctx, k.id.group, *k.Root, k.Size)
	if err != nil {
		return nil, err
	}
	return root, c.r.checkPresent(ctx, k.id.group, root, k.Size, c.checking)
}

// checking reports that the backup is alive before its first chunk, which can take many minutes.
func (c creation) checking() error {
	return c.options.Progress.Report(Progress{Size: c.snapshot.Size})
}

// abandon returns errAgain if the cause means that the backup k was deleted or is damaged, so that
// the next attempt does without it.
func (c creation) abandon(ctx context.Context, k known, cause error) error {
	if isDamage(cause) {
		now, err := c.r.load(ctx, k.id)
		if err == nil && now.state == k.state {
			err = c.r.markSuspect(ctx, k)
		}
		cause = err
	}
	if cause == nil || errors.Is(cause, block.ErrNotFound) {
		return errAgain
	}
	return cause
}

// chooseBase prefers the newest backup that the source can compare with. Any other still saves the
// upload of unchanged chunks. It returns nil for a full backup.
func (c creation) chooseBase(ctx context.Context, newestFirst []known) (*known, error) {
	var newest *known
	for _, k := range newestFirst {
		if k.state != Finished || c.options.Full {
			continue
		}
		if ok, err := c.source.Comparable(ctx, k.SnapshotID); ok || err != nil {
			return &k, err
		}
		newest = cmp.Or(newest, &k)
	}
	return newest, nil
}

// start makes a new unfinished backup. FORMAT.md explains the order of its steps.
func (c creation) start(ctx context.Context, base *known) (known, checkpoint, error) {
	id := newID(groupOf(c.snapshot.VolumeID))
	k := known{id: id, state: Unfinished, record: record{
		Format: c.r.format, ID: id.String(), Snapshot: c.snapshot, StartedAt: c.r.now().UTC(), Chain: id.String(),
	}}
	if base != nil {
		k.Chain, k.Base, k.BaseSnapshotID, k.Root = base.Chain, base.ID, base.SnapshotID, base.Root
		k.Format = max(k.Format, base.Format) // an older configuration may have been restored
		if k.mayPatch() {
			k.BaseRoot = base.Root
		}
	}
	saved := checkpoint{root: table{}}
	err := c.r.writeRecord(ctx, id, startRecord, k.record)
	if err == nil {
		err = c.r.replaceMarkers(ctx, id.group)
	}
	if err == nil && base != nil {
		if err = c.r.checkAlive(ctx, base.id); err == nil {
			saved.root, err = c.presentRoot(ctx, *base)
		}
		if err != nil {
			err = c.abandon(ctx, *base, err)
		}
	}
	if err != nil {
		// No other process resumes a backup before its first checkpoint, so removing it is safe.
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cleanupTimeout)
		defer cancel()
		_ = c.r.store.remove(ctx, id.record(startRecord)) // otherwise it is listed as unfinished
		return known{}, checkpoint{}, err
	}
	_, err = c.r.writeCheckpoint(ctx, k, saved)
	return k, saved, err
}

func (c creation) resume(ctx context.Context, k known, saved checkpoint) (known, error) {
	err := c.r.checkPresent(ctx, k.id.group, saved.root, k.Size, c.checking)
	if err == nil {
		err = c.r.checkShardPresent(ctx, k.id.group, saved.shard, saved.open)
	}
	if err != nil {
		return known{}, c.abandon(ctx, k, err)
	}
	return c.run(ctx, k, saved)
}

// run uploads the rest of an unfinished backup, and finishes it.
func (c creation) run(ctx context.Context, k known, saved checkpoint) (known, error) {
	if err := c.r.link(ctx, c.r.linksOf(k)); err != nil {
		return known{}, err
	}
	if err := c.r.summarize(ctx, k.id.group, c.catalog); err != nil {
		return known{}, err
	}
	b := &builder{creation: c, backup: k, checkpoint: saved, savedAt: saved.read}
	root, err := b.build(ctx, k.BaseSnapshotID)
	var missing Ranges
	if c.options.AllowIncomplete && LostIn(err) != nil {
		b, root, missing, err = c.buildAround(ctx, k)
	}
	if isDamage(err) {
		// Another process may have finished this backup, after which its base was collected. Only a
		// deletion of the backup itself ends the call.
		if err := c.r.checkAlive(ctx, k.id); err != nil {
			return known{}, err
		}
		return known{}, c.abandon(ctx, k, err)
	}
	if err == nil {
		err = c.r.checkConfig(ctx)
	}
	if err != nil {
		return known{}, err
	}
	k.state, k.Root, k.FinishedAt = Finished, &root, c.r.now().UTC()
	k.Data, k.Read, k.Uploaded = b.root.bytes(), b.read, b.uploaded
	if missing != nil {
		return c.finishIncomplete(ctx, k, missing)
	}
	if k, err = c.publish(ctx, k); err != nil {
		return known{}, err
	}
	if err := c.r.checkAlive(ctx, k.id); err != nil {
		return known{}, err
	}
	_ = c.r.store.remove(ctx, k.id.record(checkpointRecord)) // otherwise it goes with the backup
	return k, b.report(k.Size)
}

// publish writes the manifest, unless another process has finished the backup. With patches, the two
// indexes may need different objects of the base, and a collection may have kept only the other's.
func (c creation) publish(ctx context.Context, k known) (known, error) {
	if k.mayPatch() {
		first, err := c.r.readRecord(ctx, k.id, manifestRecord)
		if isDamage(err) && !isMissing(err) {
			return known{}, errAgain
		}
		if !isMissing(err) {
			k.record = first
			return k, err
		}
	}
	return k, c.r.writeRecord(ctx, k.id, manifestRecord, k.record)
}
