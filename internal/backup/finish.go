package backup

import (
	"cmp"
	"context"
	"slices"
)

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
