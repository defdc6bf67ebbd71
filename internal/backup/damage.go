package backup

import (
	"cmp"
	"context"
	"encoding/json"
	"maps"
	"slices"
)

// This file records damage. See "Damage" in FORMAT.md.

const (
	maxDamaged       = 10_000 // keys in a suspect record
	maxSuspectRecord = 128 * maxDamaged

	// anyObject in a damageSet means that the set lacks some of the damaged objects.
	anyObject = "*"
)

// damageSet holds the keys of damaged objects.
type damageSet map[string]bool

func (d damageSet) add(keys ...string) {
	for _, key := range keys {
		if len(d) >= maxDamaged && !d[key] {
			key = anyObject
		}
		d[key] = true
	}
}

func (d damageSet) keys() []string { return slices.Sorted(maps.Keys(d)) }

// shards returns those of a root's shards that hold a damaged object, in order.
func (d damageSet) shards(root table) []uint32 {
	places := map[place]bool{}
	for key := range d {
		if n, ok := parseKey(key); ok && n.record == "" {
			places[n.place] = true
		}
	}
	return slices.DeleteFunc(root.slots(), func(shard uint32) bool { return !places[place(shard)] })
}

// recordedDamage reads the suspect record of a backup. The set is empty if there is no record.
func (r *Repository) recordedDamage(ctx context.Context, k known) (damageSet, error) {
	data, _, err := r.read(ctx, k.chain().record(suspectRecord), maxSuspectRecord)
	recorded := damageSet{}
	var keys []string
	switch {
	case isMissing(err):
	case err != nil && !isDamage(err):
		return nil, err
	case json.Unmarshal(data, &keys) != nil || len(keys) == 0:
		recorded.add(anyObject)
	}
	recorded.add(keys...)
	return recorded, nil
}

// markSuspect adds keys to the suspect record of a backup.
func (r *Repository) markSuspect(ctx context.Context, k known, keys ...string) error {
	if len(keys) == 0 {
		return nil
	}
	recorded, err := r.recordedDamage(ctx, k)
	before := len(recorded)
	if err != nil || recorded[anyObject] {
		return err
	}
	if recorded.add(keys...); len(recorded) == before {
		return nil
	}
	var data []byte
	if !recorded[anyObject] {
		data, _ = json.Marshal(recorded.keys()) // strings always have an encoding
	}
	_, err = r.write(ctx, k.chain().record(suspectRecord), data)
	return err
}

// recordFor records the damage that an operation on a backup has found. The objects of a deleted
// backup or of a replaced repository are missing too, but that is no damage.
func (r *Repository) recordFor(ctx context.Context, k known, found damageSet) error {
	if len(found) == 0 {
		return nil
	}
	if err := cmp.Or(r.checkConfig(ctx), r.checkAlive(ctx, k.id)); err != nil {
		return err
	}
	return r.recordDamage(ctx, k.id.group, found)
}

// recordDamage marks every backup of a group that uses a damaged object. It lists the backups again
// afterwards, because a backup that finished meanwhile may have inherited the damage.
func (r *Repository) recordDamage(ctx context.Context, g group, found damageSet) error {
	work := newPipeline(ctx, r.workers)
	defer work.stop()
	for seen := map[backupID]bool{}; ; {
		all, err := r.catalog(ctx, g.records())
		all = slices.DeleteFunc(all, func(k known) bool { return seen[k.id] || k.state != Finished && k.salvage == nil })
		if err != nil || len(all) == 0 {
			return err
		}
		for _, k := range all {
			seen[k.id] = true
			var used []string
			err := work.add(func(ctx context.Context) (err error) {
				used, err = r.damageIn(ctx, k.salvaged(), found)
				return err
			}, func() error { return r.markSuspect(ctx, k, used...) })
			if err != nil {
				return err
			}
		}
		if err := work.drain(); err != nil {
			return err
		}
	}
}

// damageIn returns the keys of the damaged objects that a backup uses.
func (r *Repository) damageIn(ctx context.Context, k known, found damageSet) (used []string, err error) {
	g := k.id.group
	root, err := r.readRoot(ctx, g, *k.Root, k.Size)
	if isDamage(err) || found[g.key(rootPlace, *k.Root)] {
		return []string{anyObject}, nil
	}
	if key := k.id.record(startRecord); found[key] {
		used = append(used, key)
	}
	for _, shard := range found.shards(root) {
		key := g.key(place(shard), root[shard].ref)
		x, err := r.readShard(ctx, g, shard, root[shard].ref, k.Size)
		if isDamage(err) || found[key] {
			used = append(used, key)
		} else if err != nil {
			return nil, err
		}
		used = append(used, slices.DeleteFunc(x.keys(g, shard), func(key string) bool { return !found[key] })...)
	}
	if len(used) > 0 && found[anyObject] {
		used = append(used, anyObject)
	}
	return used, err
}
