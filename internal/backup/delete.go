package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"

	"github.com/gabion-storage/gabion/internal/block"
)

// Freed counts what a deletion has removed from the store.
type Freed struct {
	Objects int64 `json:"objects"`
	Bytes   int64 `json:"bytes"`
}

// Delete deletes a backup in any state, and then removes the objects that no other backup of its
// volume needs. If the backup is gone already, Delete does only the second part, so repeating it
// completes an interrupted call. It calls progress, unless that is nil, after every object
// and every page of a listing.
func (r *Repository) Delete(ctx context.Context, id string, progress func(Freed)) (Freed, error) {
	parsed, err := parseID(id)
	if err != nil {
		return Freed{}, err
	}
	k, err := r.describe(ctx, parsed)
	if err != nil && !errors.Is(err, block.ErrNotFound) {
		return Freed{}, err
	}
	if errors.Is(k.problem, block.ErrFormat) {
		return Freed{}, k.problem
	}
	if err := r.store.remove(ctx, parsed.record(startRecord)); err != nil {
		return Freed{}, err
	}
	if remains, err := exists(ctx, r.store, parsed.record(startRecord)); err != nil {
		return Freed{}, err
	} else if remains {
		return Freed{}, fmt.Errorf("%w: backup %s still exists, although the target confirmed its deletion; check the target, and try again", block.ErrUnavailable, id)
	}
	c := collection{r: r, group: parsed.group, deleted: parsed, progress: progress}
	if err := c.run(ctx, k); err != nil {
		return c.freed, fmt.Errorf("backup %s is deleted, but not all of its space is free (deleting it again frees the rest): %w", id, err)
	}
	return c.freed, nil
}

// Collect is the second part of Delete, for a backup that appears to be gone. If the absence is
// false, Collect spares the backup, and fails.
func (r *Repository) Collect(ctx context.Context, id string, progress func(Freed)) (Freed, error) {
	parsed, err := parseID(id)
	if err != nil {
		return Freed{}, err
	}
	k, err := r.describe(ctx, parsed)
	if err != nil && !errors.Is(err, block.ErrNotFound) {
		return Freed{}, err
	}
	listed, err := r.listRecords(ctx, parsed.group.records())
	if err != nil {
		return Freed{}, err
	}
	alive, err := exists(ctx, r.store, parsed.record(startRecord))
	if err != nil {
		return Freed{}, err
	}
	if alive || listed.has(parsed, startRecord) {
		return Freed{}, fmt.Errorf("%w: backup %s exists, although the target denied it; check the target, and try again", block.ErrUnavailable, id)
	}
	c := collection{r: r, group: parsed.group, progress: progress}
	err = c.run(ctx, k)
	return c.freed, err
}

// collection removes the garbage of one group. It holds no lock: an object that it finds to be
// garbage stays garbage, however late the removal happens. FORMAT.md has the argument.
type collection struct {
	r        *Repository
	group    group
	deleted  backupID // by this call, or zero; a repeated write of its start record can bring it back
	progress func(Freed)
	freed    Freed
	blocked  error // the first damage that made it keep objects
}

type candidate struct {
	object
	name
}

// run collects after the deletion of k, which is zero if its records are gone.
func (c *collection) run(ctx context.Context, k known) error {
	if err := c.r.removeLeftovers(ctx, k.id, c.r.linksOf(k)...); err != nil {
		return err
	}
	var batch []candidate
	for o, err := range c.candidates(ctx) {
		if err != nil {
			return err
		}
		if batch = append(batch, o); len(batch) == c.r.collectBatch {
			if err := c.collect(ctx, batch); err != nil {
				return err
			}
			batch = batch[:0]
		}
	}
	if err := c.collect(ctx, batch); err != nil {
		return err
	}
	if err := c.r.tidyMarkers(ctx, c.group); err != nil {
		return err
	}
	return cmp.Or(c.r.tidyEmptyGroup(ctx, c.group, k), c.blocked)
}

// candidates yields the objects of the backups that appear to be deleted, their data first.
func (c *collection) candidates(ctx context.Context) iter.Seq2[candidate, error] {
	return func(yield func(candidate, error) bool) {
		var records []candidate
		started, seen := map[backupID]bool{}, 0
		for _, prefix := range []string{c.group.records(), c.group.data()} {
			for o, err := range c.r.store.list(ctx, prefix) {
				if seen++; seen%listPage == 0 { // a long history may have no garbage for many pages
					c.report()
				}
				switch n, ours := parseKey(o.key); {
				case err != nil:
					yield(candidate{}, err)
					return
				case !ours:
				case n.record == startRecord && !n.temporary: // a collection never deletes a backup
					started[n.id] = n.id != c.deleted
				case n.record != "":
					records = append(records, candidate{o, n})
				case !started[n.id] && !yield(candidate{o, n}, nil):
					return
				}
			}
		}
		for _, o := range records {
			if !started[o.id] && !yield(o, nil) {
				return
			}
		}
	}
}

// collect removes the garbage among objects that were listed before the call.
func (c *collection) collect(ctx context.Context, batch []candidate) error {
	if len(batch) == 0 {
		return nil
	}
	for range maxAttempts {
		garbage, err := c.findGarbage(ctx, batch)
		if err == nil {
			return c.sweep(ctx, garbage)
		}
		if !errors.Is(err, errAgain) {
			return err
		}
	}
	return fmt.Errorf("%w: other processes keep changing the volume's backups, or the target's listings and objects disagree", block.ErrUnavailable)
}

func (c *collection) findGarbage(ctx context.Context, batch []candidate) ([]candidate, error) {
	live, err := c.census(ctx)
	if err != nil {
		return nil, err
	}
	roots, err := c.listRoots(ctx) // after the census: see "Two processes" in FORMAT.md
	if err != nil {
		return nil, err
	}
	m := newMarking(c.r, c.group, live, batch, roots)
	for _, k := range live {
		if err := m.mark(ctx, k); err != nil {
			return nil, err
		}
	}
	garbage := m.garbage(batch)
	if err := c.confirm(ctx, live, garbage, roots); err != nil {
		return nil, err
	}
	c.blocked = cmp.Or(c.blocked, m.blocked)
	return garbage, nil
}

func (c *collection) report() {
	if c.progress != nil {
		c.progress(c.freed)
	}
}

func (c *collection) sweep(ctx context.Context, garbage []candidate) error {
	work := c.r.newPipeline(ctx)
	defer work.stop()
	for _, o := range garbage {
		err := work.add(func(ctx context.Context) error { return c.r.store.remove(ctx, o.key) }, func() error {
			c.freed.Objects++
			c.freed.Bytes += o.size
			c.report()
			return nil
		})
		if err != nil {
			return err
		}
	}
	return work.drain()
}
