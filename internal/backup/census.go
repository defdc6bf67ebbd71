package backup

import (
	"context"
	"errors"
	"fmt"
	"path"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

// census returns backups from which every present and future backup of the group descends, unless
// it is a full one. A listing alone does not: it can miss both a backup that starts during it, and
// that backup's base, which is deleted during it. Such a start removes the marker.
func (c *collection) census(ctx context.Context) ([]known, error) {
	live, err := c.countWithNewMarker(ctx)
	if !errors.Is(err, block.ErrNoSpace) {
		return live, err
	}
	markers, err := c.r.listMarkers(ctx, c.group)
	if err != nil {
		return nil, err
	}
	if spare := spareAmong(markers); spare != "" {
		return c.countWith(ctx, spare)
	}
	if err := c.makeRoom(ctx); err != nil {
		return nil, err
	}
	if live, err = c.countWithNewMarker(ctx); !errors.Is(err, block.ErrNoSpace) {
		return live, err
	}
	return nil, fmt.Errorf("the deletion needs room for one small object, so free some space in the target: %w", err)
}

func (c *collection) countWithNewMarker(ctx context.Context) ([]known, error) {
	marker, err := c.r.writeMarker(ctx, c.group)
	if err != nil {
		return nil, err
	}
	live, err := c.countWith(ctx, marker)
	if err != nil {
		return nil, err
	}
	return live, c.r.store.remove(ctx, marker)
}

// countWith returns errAgain unless a marker that existed before the call outlasts the count.
func (c *collection) countWith(ctx context.Context, marker string) ([]known, error) {
	live, err := c.count(ctx)
	if err != nil {
		return nil, err
	}
	if undisturbed, err := exists(ctx, c.r.store, marker); err != nil {
		return nil, err
	} else if !undisturbed {
		return nil, errAgain
	}
	return live, nil
}

// makeRoom removes the deleted backup's manifest and checkpoint.
func (c *collection) makeRoom(ctx context.Context) error {
	return c.r.removeLeftovers(ctx, c.deleted, c.deleted.record(manifestRecord), c.deleted.record(checkpointRecord))
}

// removeLeftovers removes objects that serve only one backup, if that is deleted. It looks for the
// start record after each of them: only once the backup has written one is a missing start record
// final.
func (r *Repository) removeLeftovers(ctx context.Context, id backupID, keys ...string) error {
	for _, key := range keys {
		if found, err := exists(ctx, r.store, key); err != nil {
			return err
		} else if !found {
			continue
		}
		if alive, err := exists(ctx, r.store, id.record(startRecord)); alive || err != nil {
			return err
		}
		if err := r.store.remove(ctx, key); err != nil {
			return err
		}
	}
	return nil
}

// count describes every backup that one of the listings shows, or else returns errAgain.
func (c *collection) count(ctx context.Context) ([]known, error) {
	listed, err := c.r.listRecords(ctx, c.group.records())
	if err != nil {
		return nil, err
	}
	// The listing may be stale, or a repeated write may have brought the start record back.
	if listed.has(c.deleted, startRecord) {
		if alive, err := exists(ctx, c.r.store, c.deleted.record(startRecord)); err != nil {
			return nil, err
		} else if !alive {
			delete(listed, name{id: c.deleted, record: startRecord})
		}
	}
	live, err := c.r.describeAll(ctx, listed, listed.started())
	if err == nil && len(live) < len(listed.started()) {
		return nil, errAgain
	}
	return live, err
}

// listRoots returns the roots of the group's indexes, by their backup.
func (c *collection) listRoots(ctx context.Context) (map[backupID][]ref, error) {
	roots := map[backupID][]ref{}
	for o, err := range relist(ctx, c.r.store, c.group.dir(rootPlace)) {
		if err != nil {
			return nil, err
		}
		var at ref
		if n, ok := parseKey(o.key); ok && at.UnmarshalText([]byte(path.Base(o.key))) == nil && !slices.Contains(roots[n.id], at) {
			roots[n.id] = append(roots[n.id], at)
		}
	}
	return roots, nil
}

// confirm returns errAgain if the census missed a backup that has left other traces: objects that
// count as garbage, or a root, which every finished backup has.
func (c *collection) confirm(ctx context.Context, live []known, garbage []candidate, roots map[backupID][]ref) error {
	if len(garbage) == 0 {
		return nil
	}
	owners := recordSet{}
	for _, o := range garbage {
		owners[name{id: o.id, record: startRecord}] = ""
	}
	for id := range roots {
		owners[name{id: id, record: startRecord}] = ""
	}
	for _, k := range live {
		delete(owners, name{id: k.id, record: startRecord})
	}
	work := c.r.newPipeline(ctx)
	defer work.stop()
	for _, id := range owners.started() {
		err := work.add(func(ctx context.Context) error {
			alive, err := exists(ctx, c.r.store, id.record(startRecord))
			if alive {
				return errAgain
			}
			return err
		}, nil)
		if err != nil {
			return err
		}
	}
	return work.drain()
}
