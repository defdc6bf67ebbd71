package backup

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

// checkedShards bounds the requests of a Check, which the servers repeat every few minutes.
const checkedShards = 64

// Check looks in listings for the objects of a finished backup, and returns the state of its scrub.
// If an object is missing, or the backup is suspect, Check returns ErrCorrupt. In a backup with
// more than 64 GiB of data, each turn covers the next 64 GiB.
func (r *Repository) Check(ctx context.Context, id string, turn int) (Scrub, error) {
	k, err := r.loadFinished(ctx, id)
	if err != nil {
		return Scrub{}, err
	}
	if recorded, err := r.recordedDamage(ctx, k); err != nil {
		return Scrub{}, err
	} else if len(recorded) > 0 {
		return Scrub{}, fmt.Errorf("%w: backup %s uses a damaged object", block.ErrCorrupt, k.id)
	}
	part := func(shards []uint32) []uint32 {
		parts := slices.Collect(slices.Chunk(shards, checkedShards))
		return parts[turn%len(parts)]
	}
	if err := r.check(ctx, k, part, nil); err != nil {
		return Scrub{}, err
	}
	return r.readScrub(ctx, k)
}

// CheckPresent returns ErrCorrupt unless a backup's index is intact, and all its objects exist.
func (r *Repository) CheckPresent(ctx context.Context, id string, progress ProgressFunc) error {
	k, err := r.loadFinished(ctx, id)
	if err != nil {
		return err
	}
	return r.check(ctx, k, slices.Clone, progress)
}

// check looks for the objects of some of a backup's shards. choose gets at least one shard.
func (r *Repository) check(ctx context.Context, k known, choose func([]uint32) []uint32, progress ProgressFunc) error {
	s := scan{r: r, known: k, notify: progress}
	root, err := s.readRoot(ctx)
	if len(root) > 0 {
		s.found, err = r.findAbsent(ctx, k, root, choose(root.slots()), func() error { return s.report(0) })
	}
	if err != nil {
		return err
	}
	return s.verdict(ctx)
}

// findAbsent returns the objects of some shards that cannot be read, as far as listings tell. It
// calls checked after each shard.
func (r *Repository) findAbsent(ctx context.Context, k known, root table, shards []uint32, checked func() error) (damageSet, error) {
	work, found := newPipeline(ctx, r.workers), damageSet{}
	defer work.stop()
	for _, shard := range shards {
		if found[anyObject] {
			break
		}
		var absent []string
		err := work.add(func(ctx context.Context) (err error) {
			absent, err = r.absentInShard(ctx, k, shard, root[shard].ref)
			return err
		}, func() error {
			found.add(absent...)
			return checked()
		})
		if err != nil {
			return nil, err
		}
	}
	return found, work.drain()
}

func (r *Repository) absentInShard(ctx context.Context, k known, shard uint32, at ref) (absent []string, _ error) {
	g := k.id.group
	x, err := r.readShard(ctx, g, shard, at, k.Size)
	if d, ok := errors.AsType[*damageError](err); ok {
		return []string{d.key}, nil
	} else if err != nil {
		return nil, err
	}
	wanted := damageSet{}
	for _, key := range x.keys(g, shard) {
		wanted[key] = true
	}
	for o, err := range r.store.list(ctx, g.dir(place(shard))) {
		if err != nil {
			return nil, err
		}
		if o.size >= int64(leastStored) && !o.doubtful {
			delete(wanted, o.key)
		}
		if len(wanted) == 0 {
			break
		}
	}
	for _, key := range wanted.keys() { // the listing may have been short
		if _, _, err := r.read(ctx, key, maxPatchBlocks*patchedSize); isDamage(err) {
			absent = append(absent, key)
		} else if err != nil {
			return nil, err
		}
	}
	return absent, nil
}
