package backup

import (
	"context"
	"errors"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
)

// marking finds out which objects of one batch the live backups need. It holds one index table at a
// time, and reads only the shards in which the batch has objects of deleted backups, and only
// for the backups whose base is deleted.
type marking struct {
	r        *Repository
	group    group
	unneeded map[string]bool // keys of deleted backups' objects that no live one has claimed so far
	places   map[place]bool  // where those lie
	roots    map[backupID][]ref
	finished map[string]ref // the root of each finished backup, by its id
	visited  map[shardRef]bool
	keepAt   map[place]bool // a damaged index may refer to anything here
	keepAll  bool
	blocked  error
}

type shardRef struct {
	shard uint32
	ref
}

func newMarking(r *Repository, g group, live []known, batch []candidate, roots map[backupID][]ref) *marking {
	m := &marking{
		r: r, group: g, roots: roots, finished: map[string]ref{},
		unneeded: map[string]bool{}, places: map[place]bool{}, visited: map[shardRef]bool{}, keepAt: map[place]bool{},
	}
	alive, chains := map[backupID]bool{}, map[backupID]bool{}
	for _, k := range live {
		alive[k.id], chains[k.chain()] = true, true
		if k.state == Finished {
			m.finished[k.ID] = *k.Root
		} else {
			chains[k.baseID()] = true // the backup has yet to read that suspect record
		}
	}
	for _, o := range batch {
		if alive[o.id] || o.record == suspectRecord && chains[o.id] {
			continue
		}
		m.unneeded[o.key] = true
		if o.record == "" {
			m.places[o.place] = true
		}
	}
	return m
}

// mark claims the objects that a live backup refers to.
func (m *marking) mark(ctx context.Context, k known) error {
	switch {
	case len(m.places) == 0:
		return nil
	case k.state == Unreadable:
		m.keepAll = true
		m.block(k, k.problem)
		return nil
	case k.Root == nil, m.coveredByBase(k):
		return nil
	}
	for _, other := range m.roots[k.id] {
		if k.state == Finished && other != *k.Root {
			// Another process has built the backup too, and may yet replace its manifest. If this index
			// lacks an object, that process has seen the manifest instead.
			rival := k
			rival.Root = &other
			if err := m.markIndex(ctx, rival, ignoreDamage); err != nil {
				return err
			}
		}
	}
	return m.markIndex(ctx, k, m.handleUnreadable)
}

// coveredByBase reports whether the census has the index that k has built on. Apart from its own
// objects, k refers only to objects of that index.
func (m *marking) coveredByBase(k known) bool {
	root, live := m.finished[k.Base]
	return live && k.builtOn(root)
}

// unreadableFunc is as handleUnreadable.
type unreadableFunc func(ctx context.Context, k known, cause error) (keep bool, err error)

func ignoreDamage(_ context.Context, _ known, cause error) (keep bool, err error) {
	if isDamage(cause) {
		return false, nil
	}
	return false, cause
}

func (m *marking) markIndex(ctx context.Context, k known, unreadable unreadableFunc) error {
	delete(m.unneeded, m.group.key(rootPlace, *k.Root))
	root, err := m.r.readRoot(ctx, m.group, *k.Root, k.Size)
	if err != nil {
		keep, err := unreadable(ctx, k, err)
		m.keepAll = m.keepAll || keep
		return err
	}
	if len(m.visited) > m.r.collectBatch {
		clear(m.visited) // it only saves reads
	}
	work := m.r.newPipeline(ctx)
	defer work.stop()
	for _, shard := range root.slots() {
		if at := (shardRef{shard, root[shard].ref}); m.places[place(shard)] && !m.visited[at] {
			if err := m.addShard(ctx, work, k, at, unreadable); err != nil {
				return err
			}
		}
	}
	return work.drain()
}

func (m *marking) addShard(ctx context.Context, work *pipeline, k known, at shardRef, unreadable unreadableFunc) error {
	return work.fetch(func(ctx context.Context) (shardIndex, error) {
		return m.r.readShard(ctx, m.group, at.shard, at.ref, k.Size)
	}, func(x shardIndex, readErr error) error {
		p := place(at.shard)
		if readErr != nil {
			keep, err := unreadable(ctx, k, readErr)
			m.keepAt[p] = m.keepAt[p] || keep
			return err
		}
		m.visited[at] = true
		delete(m.unneeded, m.group.key(p, at.ref))
		for _, key := range x.keys(m.group, at.shard) {
			delete(m.unneeded, key)
		}
		return nil
	})
}

// handleUnreadable decides what follows if an index object of k cannot be read: a new census if k
// has changed, and otherwise whether to keep all that the object might refer to.
func (m *marking) handleUnreadable(ctx context.Context, k known, cause error) (keep bool, err error) {
	if !isDamage(cause) {
		return false, cause
	}
	// A backup that lost the race for its base never writes a checkpoint, and needs nothing.
	keep = k.state == Finished
	if !keep {
		if keep, err = exists(ctx, m.r.store, k.id.record(checkpointRecord)); err != nil {
			return false, err
		}
	}
	now, err := m.r.load(ctx, k.id)
	if errors.Is(err, block.ErrNotFound) || err == nil && now.state != k.state {
		return false, errAgain
	}
	if keep {
		m.block(k, cause)
	}
	return keep, err
}

func (m *marking) block(k known, cause error) {
	if m.blocked == nil {
		m.blocked = fmt.Errorf("%w; backup %s may need the objects that were kept, so repair or delete it first", cause, k.id)
	}
}

func (m *marking) garbage(batch []candidate) []candidate {
	var garbage []candidate
	for _, o := range batch {
		if m.unneeded[o.key] && (o.record != "" || !m.keepAll && !m.keepAt[o.place]) {
			garbage = append(garbage, o)
		}
	}
	return garbage
}
