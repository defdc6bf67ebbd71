package backup

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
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

func (d *damageSet) add(keys ...string) {
	if *d == nil {
		*d = damageSet{}
	}
	for _, key := range keys {
		if len(*d) >= maxDamaged && !(*d)[key] {
			key = anyObject
		}
		(*d)[key] = true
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

// parseSuspect reads a suspect record. An empty or invalid one names no object, so any may be damaged.
func parseSuspect(data []byte) (recorded damageSet) {
	var keys []string
	if json.Unmarshal(data, &keys) != nil || len(keys) == 0 {
		keys = []string{anyObject}
	}
	recorded.add(keys...)
	return recorded
}

// recordedDamage reads the suspect record with an id. The set is empty if there is no record.
func (r *Repository) recordedDamage(ctx context.Context, id backupID) (damageSet, error) {
	data, _, err := r.read(ctx, id.record(suspectRecord), maxSuspectRecord)
	if isMissing(err) {
		return nil, nil
	} else if err != nil && !isUnreadable(err) {
		return nil, err
	}
	return parseSuspect(data), nil
}

// markSuspect adds keys to the suspect record with an id.
func (r *Repository) markSuspect(ctx context.Context, id backupID, keys ...string) error {
	recorded, err := r.recordedDamage(ctx, id)
	before, unknown := len(recorded), recorded[anyObject]
	if recorded.add(keys...); err != nil || unknown || len(recorded) == before {
		return err
	}
	var data []byte
	if !recorded[anyObject] {
		data, _ = json.Marshal(recorded.keys()) // strings always have an encoding
	}
	_, err = r.write(ctx, id.record(suspectRecord), data)
	return err
}

// distrustChanges marks a backup that differs from its snapshot, and the volume's other incremental
// backups, because any of them may be the first that lacks the change.
func (r *Repository) distrustChanges(ctx context.Context, wrong known) error {
	all, err := r.catalog(ctx, wrong.id.group.records())
	for _, k := range slices.Backward(all) {
		if err == nil && (k.id == wrong.id || k.state == Finished && k.VolumeID == wrong.VolumeID && k.Base != "") {
			err = r.markSuspect(ctx, k.chain(), anyObject)
		}
	}
	return err
}

var errUnrecorded = errors.New("the target is full or read-only, so the damage is not recorded")

// verdict records the damage that the scan has found, and returns it as an error. The damage counts
// even if the target is full or read-only.
func (s *scan) verdict(ctx context.Context) error {
	err := s.record(ctx)
	if len(s.found) == 0 || err != nil && !errors.Is(err, block.ErrNoSpace) && !errors.Is(err, block.ErrPermission) {
		return err
	}
	damage := fmt.Errorf("backup %s: %w", s.id, damaged(slices.Max(s.found.keys()), "is missing or damaged"))
	if err != nil {
		return fmt.Errorf("%w; %w", damage, errUnrecorded)
	}
	return damage
}

// record marks every backup of the group that uses an object which the scan has found damaged. It lists
// the backups again afterwards, because one that finished meanwhile may have inherited the damage.
func (s *scan) record(ctx context.Context) error {
	if len(s.found) == 0 {
		return nil
	}
	// The objects of a deleted backup or of a replaced repository are missing too, but that is no damage.
	if err := cmp.Or(s.r.checkConfig(ctx), s.r.checkAlive(ctx, s.id)); err != nil {
		return err
	}
	work := s.r.newPipeline(ctx)
	defer work.stop()
	for seen := map[backupID]State{}; ; {
		all, err := s.r.catalog(ctx, s.id.group.records())
		all = slices.DeleteFunc(all, func(k known) bool { return seen[k.id] == k.salvaged().state || k.salvaged().Root == nil })
		if err != nil || len(all) == 0 {
			return err
		}
		for _, k := range slices.Backward(all) { // the newest matters most, if this process dies
			k = k.salvaged()
			seen[k.id] = k.state
			var used []string
			err := work.add(func(ctx context.Context) (err error) {
				// The scanned backup may use nothing but what the set lacks.
				if used, err = s.r.damageIn(ctx, k, s.found); s.found[anyObject] && (len(used) > 0 || k.id == s.id) {
					used = []string{anyObject}
				}
				return err
			}, func() error { return cmp.Or(s.r.markUser(ctx, k, used), s.notify.Report(s.progress)) })
			if err != nil {
				return err
			}
		}
		if err := work.drain(); err != nil {
			return err
		}
	}
}

// markUser records the damage in the index that a backup keeps alive. For an unfinished backup that
// index is the base's, even if the base was deleted.
func (r *Repository) markUser(ctx context.Context, k known, used []string) error {
	if len(used) == 0 {
		return nil
	}
	if alive, err := exists(ctx, r.store, k.id.record(startRecord)); !alive { // so its index was collected
		return err
	}
	if k.state == Unfinished {
		return r.markSuspect(ctx, k.baseID(), used...)
	}
	return r.markSuspect(ctx, k.chain(), used...)
}

// damageIn returns the keys of the damaged objects that a backup uses.
func (r *Repository) damageIn(ctx context.Context, k known, found damageSet) (used []string, err error) {
	g := k.id.group
	root, err := r.readRoot(ctx, g, *k.Root, k.Size)
	if key := g.key(rootPlace, *k.Root); isUnreadable(err) || found[key] {
		used, err = []string{key}, nil
	}
	if key := k.id.record(startRecord); found[key] && k.state != Unfinished {
		used = append(used, key)
	}
	for _, shard := range found.shards(root) {
		key := g.key(place(shard), root[shard].ref)
		x, err := r.readShard(ctx, g, shard, root[shard].ref, k.Size)
		if isUnreadable(err) || found[key] {
			used = append(used, key)
		} else if err != nil {
			return nil, err
		}
		used = append(used, slices.DeleteFunc(x.keys(g, shard), func(key string) bool { return !found[key] })...)
	}
	return used, err
}
