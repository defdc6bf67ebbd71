package backup

import (
	"cmp"
	"context"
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
	if err == nil {
		k.suspect, err = exists(ctx, r.store, k.chain().record(suspectRecord))
	}
	if err != nil || k.suspect {
		return Scrub{}, cmp.Or(err, fmt.Errorf("%w: backup %s uses a damaged object", block.ErrCorrupt, k.id))
	}
	part := func(shards []uint32) []uint32 {
		parts := slices.Collect(slices.Chunk(shards, checkedShards))
		return parts[turn%len(parts)]
	}
	if _, err := r.check(ctx, k, part, nil); err != nil {
		return Scrub{}, err
	}
	return r.readScrub(ctx, k)
}

// CheckPresent returns ErrCorrupt unless a backup's index is intact, and all its objects exist.
func (r *Repository) CheckPresent(ctx context.Context, id string, progress ProgressFunc) error {
	k, err := r.loadFinished(ctx, id)
	if err == nil {
		_, err = r.check(ctx, k, slices.Clone, progress)
	}
	return err
}

// check returns the root of a backup, after it has looked for the objects of some shards. choose gets
// at least one shard.
func (r *Repository) check(ctx context.Context, k known, choose func([]uint32) []uint32, progress ProgressFunc) (table, error) {
	s := scan{r: r, known: k, notify: progress, badSectors: true}
	root, err := s.readRoot(ctx)
	if len(root) > 0 {
		err = s.findAbsent(ctx, root, choose(root.slots()))
	}
	if err != nil {
		return nil, err
	}
	return root, s.verdict(ctx)
}

// noShards makes check read only the root.
func noShards([]uint32) []uint32 { return nil }

// findAbsent finds the objects of some shards that cannot be read, as far as listings tell.
func (s *scan) findAbsent(ctx context.Context, root table, shards []uint32) error {
	work := s.r.newPipeline(ctx)
	defer work.stop()
	for _, shard := range shards {
		var absent []string
		err := work.add(func(ctx context.Context) (err error) {
			absent, err = s.absentInShard(ctx, shard, root[shard].ref)
			return err
		}, func() error {
			s.found.add(absent...)
			return s.report(0)
		})
		if err != nil || s.found[anyObject] {
			return err
		}
	}
	return work.drain()
}

func (s *scan) absentInShard(ctx context.Context, shard uint32, at ref) (absent []string, _ error) {
	r, g := s.r, s.id.group
	x, err := s.readShard(ctx, shard, at)
	if isDamage(err) {
		return []string{g.key(place(shard), at)}, nil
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
