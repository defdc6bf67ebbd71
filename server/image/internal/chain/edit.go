package chain

import (
	"cmp"
	"errors"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

// edit is a change of layers, which holds all locks. It collects new entries, and applies all or none.
type edit struct {
	chain  *Chain
	base   Base
	layers layers
	at     int // the position of the edited layer, or len(layers) for the base

	planned []plannedEntries
	vouched []block.Verdict // for the base, before the planned entries rely on it
}

// plannedEntries is the new entries of a layer, in any order.
type plannedEntries struct {
	layer    *Layer
	entries  []entry
	content  [][]byte // of the Stored ones
	replaced entries
}

// edit runs an edit of a layer, or of the base if l is nil.
func (c *Chain) edit(base Base, l *Layer, do func(*edit) error) error {
	err := func() (err error) {
		defer c.exclude()()
		defer c.takeTurn()()
		e := edit{chain: c, base: base, layers: c.current()}
		if e.at = len(e.layers); l != nil {
			e.at, err = e.layers.position(l)
		}
		if err == nil && c.overdue() {
			err = c.commit(base)
		}
		if err != nil {
			return err
		}
		defer c.countEdit(l, c.changes.Load())
		return do(&e)
	}()
	return errors.Join(err, c.collect())
}

// plan adds an entry. The content of a Stored one must stay valid until apply.
func (e *edit) plan(l *Layer, next entry, content []byte) {
	n := slices.IndexFunc(e.planned, func(p plannedEntries) bool { return p.layer == l })
	if n < 0 {
		n, e.planned = len(e.planned), append(e.planned, plannedEntries{layer: l})
	}
	p := &e.planned[n]
	if p.entries = append(p.entries, next); next.Kind == Stored {
		p.content = append(p.content, content)
	}
}

// planBlock gives a layer a record of one block of b.
func (e *edit) planBlock(l *Layer, b Blocks, off int64) {
	content, found := b.At(off)
	e.plan(l, recordOf(off, content, *found), content)
}

// planRemoval makes a layer inherit a range.
func (e *edit) planRemoval(l *Layer, r Range) { e.plan(l, entry{Range: r}, nil) }

// plannedBytes returns the space that apply takes.
func (e *edit) plannedBytes() (bytes int64) {
	for _, p := range e.planned {
		bytes += int64(len(p.content)) * BlockSize
	}
	return bytes
}

// apply stores the planned records, at most block.MaxFill bytes for each layer.
func (e *edit) apply() error {
	planned, vouched := e.planned, e.vouched
	e.planned, e.vouched = nil, nil
	if _, err := e.vouch(vouched); err != nil {
		return err
	}
	buffer, free := NewBlocks(Range{Off: 0, End: block.MaxFill})
	defer free()
	for n := range planned {
		if err := planned[n].store(buffer.Data[:0]); err != nil {
			for _, p := range planned[:n] {
				p.layer.dropBlocks(p.entries)
			}
			return err
		}
	}
	for _, p := range planned {
		p.layer.put(p.entries)
		p.layer.dropBlocks(p.replaced)
		// A save must not hide a record of the target, nor one of a deleted layer beyond it.
		hidden := p.layer == e.layers.target() || !slices.Contains(e.layers, member{Layer: p.layer})
		for _, r := range entries(p.entries).ranges() {
			if e.chain.noteEdit(r); hidden {
				e.chain.forget(r)
			}
		}
	}
	return nil
}

// store appends the content to the log, and sorts the entries.
func (p *plannedEntries) store(buffer []byte) (err error) {
	if p.replaced, err = p.layer.records(sorted(slices.Clone(p.entries)).ranges()); err != nil {
		return err
	}
	for _, content := range p.content {
		buffer = append(buffer, content...)
	}
	err = p.layer.log.store(p.entries, buffer)
	p.entries = sorted(p.entries)
	return err
}

func (l *Layer) dropBlocks(list entries) {
	for _, e := range list {
		if e.Kind == Stored {
			l.drop(blockAt(e.slot))
		}
	}
}

// maxNoted is the most extents that an edit visits. The range of a damaged page can end at
// block.MaxVolumeSize.
const maxNoted = 1024

func (c *Chain) isLong(r Range) bool { return r.Len() > maxNoted*c.dir.ExtentSize }

// noteEdit records that the entries of a range are not durable. Called with the turn held.
func (c *Chain) noteEdit(r Range) {
	if c.changes.Add(1); c.isLong(r) {
		c.editedAll = true
		return
	}
	for part := range r.Split(c.dir.ExtentSize) {
		c.edited[c.extentAt(part.Off).Off] = true
	}
}

// firmNeeds is layers.needs for a caller that holds the turn, and gives up what is not needed.
func (c *Chain) firmNeeds(list layers, set Ranges) (needed Ranges, instead pieces, err error) {
	needed, instead, err = list.needs(set)
	for _, p := range instead {
		p.layer.giveUpUnknown(p.entry)
	}
	return needed, instead, err
}

// patientNeeds is firmNeeds for a caller that only frees space, and so can wait for a read error to
// pass. It must leave the undecided ranges alone.
func (c *Chain) patientNeeds(list layers, set Ranges) (needed, undecided Ranges, err error) {
	needed, instead, err := list.needs(set)
	for _, p := range instead {
		if p.Kind == unreadable {
			undecided.Add(p.Range)
		} else {
			p.layer.giveUpUnknown(p.entry)
		}
	}
	return needed, undecided, err
}

// giveUpUnknown records the ranges of damaged pages as lost. Such a page could become readable again,
// and then send its snapshot to blocks that have changed. Called with the chain's turn held.
func (l *Layer) giveUpUnknown(list ...entry) {
	for _, e := range list {
		if e.Kind >= unknown {
			l.put(entries{{Range: e.Range, Kind: Lost}})
			l.chain.noteEdit(e.Range)
		}
		if e.Kind >= Lost && e.Off < l.merge.off { // another pass must give the loss to the heir
			l.merge.obstacle = cmp.Or(l.merge.obstacle, errIndexDamaged)
		}
	}
}

// setMask masks a set of the edited layer with Zeros, or unmasks it with Inherited.
func (e *edit) setMask(set Ranges, kind Kind) {
	e.layers[e.at].nextRevision++ // every change of content comes here, if only with an empty set
	e.layers[e.at].put(entriesOf(set, kind, maskOffset))
	for _, r := range set {
		e.chain.noteEdit(r)
	}
}

// hold keeps a set of the base from changing until the edit ends. It returns the parts that snapshots
// may come to need.
func (e *edit) hold(set Ranges) (Ranges, error) {
	held, _, err := e.layers.needs(set)
	if err != nil {
		return nil, err
	}
	e.inherit(held)
	rest := set.Without(held)
	for part := range rest.Bounds().Split(e.chain.dir.ExtentSize) {
		if e.chain.forget(part); e.base.Drain(part) {
			held = held.Union(rest.Within(Ranges{part}))
			e.chain.syncBase = true
			e.chain.usesBase.Store(true)
		}
	}
	return held, nil
}

// pruneDepth is how many layers a prune visits while older snapshots remain. The last snapshot to
// leave, or Prune, drops the rest. Otherwise a family's departure would take quadratic time.
const pruneDepth = 4

// prune drops the records in a set that are not needed, from the edited layer on.
func (e *edit) prune(set Ranges) error {
	needed, undecided, err := e.chain.patientNeeds(e.layers[:e.at], set)
	if err != nil {
		return err
	}
	needed = needed.Union(undecided)
	end := len(e.layers)
	if len(needed) > 0 {
		end = min(end, e.at+pruneDepth)
	}
	for n := e.at; n < end && len(set) > 0; n++ {
		m := e.layers[n]
		masked, _, errMask := m.mask(set)
		own, errOwn := m.records(set)
		if err := errors.Join(errMask, errOwn); err != nil {
			return err
		}
		own = slices.DeleteFunc(own, func(e entry) bool { return e.Kind == unreadable })
		m.giveUpUnknown(own...)
		needed = needed.Union(set.Without(masked))
		for _, r := range own.ranges().Without(needed) {
			e.planRemoval(m.Layer, r)
		}
		if needed = needed.Without(own.ranges()); n > e.at {
			set = masked // elsewhere, this snapshot still needs whatever was needed before
		}
	}
	return e.apply()
}

// Mask makes the snapshot read zeros in a range, and drops the blocks that only it has needed.
func (l *Layer) Mask(base Base, r Range) error {
	return l.chain.edit(base, l, func(e *edit) error { return e.mask(Ranges{r}) })
}

func (e *edit) mask(set Ranges) error {
	masked, _, err := e.layers[e.at].mask(set)
	if set = set.Without(masked); err != nil || len(set) == 0 {
		return err
	}
	e.setMask(set, Zeros)
	e.chain.forget(set.Bounds())
	return e.prune(set)
}

// Unneeded calls free with the parts of a range, within one extent, that no snapshot reads from the
// base. That stays so until free returns, unless Append is called.
func (c *Chain) Unneeded(base Base, r Range, free func(Ranges) error) error {
	return c.edit(base, nil, func(e *edit) error {
		needed, undecided, err := c.patientNeeds(e.layers, Ranges{r})
		if err == nil {
			err = c.commitExtent(base, r)
		}
		if err != nil {
			return err
		}
		if len(undecided) > 0 && !c.Saved(r) {
			needed = needed.Union(undecided)
		}
		return free(Ranges{r}.Without(needed))
	})
}

// Delete deletes a snapshot that will never be read again, not even after a crash. Unless older ones
// remain, it frees the space at once, also on a full disk. Commit and Merge do the rest.
func (l *Layer) Delete() error {
	c := l.chain
	defer c.exclude()()
	defer c.takeTurn()()
	var oldest layers
	c.rearrange(func(list layers) layers {
		if at, err := list.position(l); err == nil {
			list[at].deleted = true
		}
		for len(list) > 0 && list[0].deleted {
			oldest, list = append(oldest, list[0]), list[1:]
		}
		return list
	})
	for _, m := range c.current() {
		m.merge.reconsider()
	}
	var names []string
	for _, m := range oldest {
		if m.log.close(); m.log.end > 0 || len(m.index.Load().segments) > 0 {
			names = append(names, m.files()...)
		}
	}
	err := c.dir.unlink(names)
	if err != nil {
		c.dropped.files = append(c.dropped.files, names...)
	}
	return err
}

// Prune takes one short step, from an offset on, to drop the masked records whose last reader was
// deleted. It returns the offset of the next step, which at the end is block.MaxVolumeSize.
func (l *Layer) Prune(base Base, off int64) (next int64, err error) {
	err = l.chain.edit(base, l, func(e *edit) error {
		masks, end, err := l.scan(Range{Off: off, End: wholeVolume.End}.Shift(maskOffset), 1)
		next = end - maskOffset
		for n := 0; err == nil && n < len(masks); n++ {
			own, end, err := l.scan(masks[n].Shift(-maskOffset), mergeStep)
			if err != nil || len(own) > 0 || end < masks[n].End-maskOffset {
				next = end
				return errors.Join(err, e.prune(own.ranges()))
			}
		}
		return err
	})
	return next, err
}
