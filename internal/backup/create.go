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
	// ScrubInterval is the time in which successive backups read back all their data, and compare it
	// with their snapshots. With 0, a backup reads nothing back.
	ScrubInterval time.Duration
	Progress      ProgressFunc
	// ScrubFailed receives the error of a scrub that an outage has ended. The backup is finished
	// anyway, and the next one continues the scrub. It may be nil.
	ScrubFailed func(error)
}

// errAgain means that the repository changed, and that a new attempt will choose differently.
var errAgain = errors.New("start again")

// Create backs up a snapshot, building on the newest suitable backup of its volume. If a backup of
// the same snapshot and schedule is unfinished, Create resumes it. If one is finished, Create
// returns it, unless options.Full is set. If the scrub of the finished backup finds damage, Create
// makes another backup of the snapshot.
func (r *Repository) Create(ctx context.Context, snapshot Snapshot, source Source, options CreateOptions) (Backup, error) {
	if err := snapshot.validate(); err != nil {
		return Backup{}, err
	}
	c := creation{r: r, snapshot: snapshot, source: source, options: options}
	var last Progress
	c.options.Progress = func(p Progress) error {
		last = p
		return options.Progress.Report(p)
	}
	scrubbed := func(p Progress) error {
		sum := last
		sum.Data += p.Data
		return options.Progress.Report(sum)
	}
	for range maxAttempts {
		k, err := c.attempt(ctx)
		if err == nil && k.salvage == nil && options.ScrubInterval > 0 {
			switch err = r.scrub(ctx, k, source, options.ScrubInterval, scrubbed); {
			case isDamage(err):
				err = errAgain
			case errors.Is(err, errDiffers): // the source has omitted a change, so no base can be trusted
				c.options.Full, err = true, cmp.Or(r.distrustChanges(ctx, k), errAgain)
			case ctx.Err() == nil && isOutage(err):
				if options.ScrubFailed != nil {
					options.ScrubFailed(err)
				}
				err = nil
			}
		}
		if err == nil {
			return k.public(), k.missing().Err()
		}
		if !errors.Is(err, errAgain) {
			return Backup{}, err
		}
	}
	return Backup{}, fmt.Errorf("%w: the backups of volume %s keep being deleted or damaged; try again, or make a full backup", block.ErrUnavailable, snapshot.VolumeName)
}

// isOutage reports whether the target or the source has failed a request.
func isOutage(err error) bool {
	return slices.ContainsFunc([]error{block.ErrUnavailable, block.ErrPermission, block.ErrIO, block.ErrNoSpace}, func(kind error) bool { return errors.Is(err, kind) })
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
		return k.VolumeID != c.snapshot.VolumeID || k.Size > c.snapshot.Size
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
			return c.run(ctx, k, saved)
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

// same reports whether Create may resume or return a backup.
func (c creation) same(k known) bool {
	return !k.suspect && k.SnapshotID == c.snapshot.SnapshotID && k.Schedule == c.snapshot.Schedule && k.Size == c.snapshot.Size &&
		c.snapshot.groupRecordedIn(k)
}

// reuse checks that a finished backup of the snapshot is still complete.
func (c creation) reuse(ctx context.Context, k known) error {
	now, err := c.r.load(ctx, k.id)
	if err == nil && now.state != Finished {
		return errAgain
	}
	if err == nil {
		_, err = c.r.check(ctx, k, slices.Clone, c.options.Progress)
	}
	if err == nil { // the process that wrote the manifest may have died before this step
		err = c.checkInherited(ctx, k)
	}
	if err == nil {
		err = c.r.checkAlive(ctx, k.id)
	}
	if err != nil {
		return againIfLost(err)
	}
	return c.options.Progress.Report(Progress{ID: k.ID, Offset: k.Size, Size: k.Size})
}

// againIfLost returns errAgain if an error means that a backup was deleted, or that its damage was
// recorded. The next attempt then does without it.
func againIfLost(err error) error {
	if isDamage(err) || errors.Is(err, block.ErrNotFound) {
		return errAgain
	}
	return err
}

// chooseBase prefers the newest backup that the source can compare with. Any other still saves the
// upload of unchanged chunks. It returns nil for a full backup.
func (c creation) chooseBase(ctx context.Context, newestFirst []known) (*known, error) {
	var newest *known
	for _, k := range newestFirst {
		if k.state != Finished || c.options.Full {
			continue
		}
		if k.suspect {
			// Older backups may share damage that the record does not list.
			if recorded, err := c.r.recordedDamage(ctx, k.chain()); err != nil || recorded[anyObject] {
				return newest, err
			} else if recorded[k.id.group.key(rootPlace, *k.Root)] {
				continue
			}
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
		k.Base, k.BaseSnapshotID, k.Root, k.BaseRoot = base.ID, base.SnapshotID, base.Root, base.Root
		k.Format = max(k.Format, base.Format) // an older configuration may have been restored
	}
	saved := checkpoint{root: table{}}
	_, err := c.r.writeRecord(ctx, id, startRecord, k.record)
	if err == nil {
		err = c.r.replaceMarkers(ctx, id.group)
	}
	if err == nil && base != nil {
		if err = c.r.checkAlive(ctx, base.id); err == nil {
			saved.root, err = c.r.check(ctx, *base, noShards, nil) // repair checks the shards
		}
		err = againIfLost(err)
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

// run uploads the rest of an unfinished backup, and finishes it.
func (c creation) run(ctx context.Context, k known, saved checkpoint) (known, error) {
	if err := c.r.link(ctx, c.r.linksOf(k)); err != nil {
		return known{}, err
	}
	if err := c.r.inheritScrub(ctx, k, c.baseOf(k)); err != nil {
		return known{}, err
	}
	b := &builder{creation: c, backup: k, checkpoint: saved, savedAt: saved.read}
	root, err := b.build(ctx)
	var missing Ranges
	if c.options.AllowIncomplete && LostIn(err) != nil {
		b, root, missing, err = c.buildAround(ctx, k)
	}
	if isDamage(err) {
		return known{}, c.abandon(ctx, k)
	}
	if err == nil {
		err = c.r.checkConfig(ctx)
	}
	if err != nil {
		return known{}, err
	}
	// A rule that expires old objects must not remove both the configuration and its copy.
	_ = c.r.store.put(ctx, c.r.copyKey, c.r.config) // otherwise the next backup does
	k.state, k.Root, k.FinishedAt = Finished, &root, c.r.now().UTC()
	k.Data, k.Read, k.Uploaded = b.root.bytes(), b.read, b.uploaded
	if missing != nil {
		return c.finishIncomplete(ctx, k, missing)
	}
	if k, err = c.publish(ctx, k); err != nil {
		return known{}, err
	}
	_ = c.r.summarize(ctx, k.id.group, append(c.catalog, k)) // otherwise the next backup does
	if err := c.r.checkAlive(ctx, k.id); err != nil {
		return known{}, err
	}
	_ = c.r.store.remove(ctx, k.id.record(checkpointRecord)) // otherwise it goes with the backup
	if err := c.checkInherited(ctx, k); err != nil {
		return known{}, err
	}
	return k, b.report(k.Size)
}

// abandon keeps later attempts from resuming a backup, unless another process has finished it.
func (c creation) abandon(ctx context.Context, k known) error {
	now, err := c.r.load(ctx, k.id)
	if err == nil && now.state == Unfinished {
		err = c.r.markSuspect(ctx, k.chain(), anyObject)
	}
	return cmp.Or(err, errAgain)
}

// baseOf returns the base of a backup, or zero if the backup has none or the base was deleted.
func (c creation) baseOf(k known) known {
	if i := slices.IndexFunc(c.catalog, func(base known) bool { return base.state == Finished && base.ID == k.Base }); i >= 0 {
		return c.catalog[i]
	}
	return known{}
}

// damageOfBase returns the recorded damage of a backup's base, even if the base was deleted. A base
// of an earlier release has a second record, that of its chain.
func (c creation) damageOfBase(ctx context.Context, k known) (all damageSet, err error) {
	for _, id := range slices.Compact([]backupID{k.baseID(), c.baseOf(k).chain()}) {
		if id != (backupID{}) && err == nil {
			var recorded damageSet
			recorded, err = c.r.recordedDamage(ctx, id)
			all.add(recorded.keys()...)
		}
	}
	return all, err
}

// checkInherited passes the base's recorded damage on to a finished backup that uses it. The process
// that recorded the damage may not have seen the manifest.
func (c creation) checkInherited(ctx context.Context, k known) error {
	recorded, err := c.damageOfBase(ctx, k)
	used := recorded.keys()
	if err == nil && len(used) > 0 && !recorded[anyObject] {
		used, err = c.r.damageIn(ctx, k, recorded)
	}
	if err != nil || len(used) == 0 {
		return err
	}
	return cmp.Or(c.r.markUser(ctx, k, used), errAgain)
}

// publish writes the manifest, unless another process has finished the backup. The two indexes may
// need different objects of the base, and a collection may have kept only the other's.
func (c creation) publish(ctx context.Context, k known) (_ known, err error) {
	switch first, err := c.r.readRecord(ctx, k.id, manifestRecord); {
	case isMissing(err):
	case isDamage(err):
		return known{}, errAgain
	default:
		k.record = first
		return k, err
	}
	k.copy.ID = k.ID
	k.copy.Manifest, err = c.r.writeRecord(ctx, k.id, manifestRecord, k.record)
	return k, err
}
