package chain

import (
	"cmp"
	"errors"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/internal/crc32c"
)

const (
	batchBytes  = 4 << 20  // of data in one batch
	batchSteps  = 1024     // ranges and extents that one batch looks at
	probeFrom   = 64 << 10 // the shortest range that is worth a search for holes before it is read
	smallBatch  = 64 << 10 // the most data for which zeros are written ahead
	smallInARow = 4
	ampleRoom   = 64 << 20 // the free bytes from which a save may take more than it needs
)

var batchBuffers = newPool(batchBytes)

// Change describes what is about to happen to the base.
type Change struct {
	Ranges Ranges
	// Data is the new content from Off on, as far as the caller has it.
	Off  int64
	Data []byte
	// MayStream means that the change is a write of all of Data, which later writes may continue.
	MayStream bool

	next int64 // the blocks before it are in a batch
	done chan error
}

// Save durably copies those blocks of the changes that a snapshot needs. It takes no space credit.
// After an error the base must not change.
func (c *Chain) Save(base Base, changes ...Change) (err error) {
	began := time.Now()
	c.mu.Lock()
	for n := range changes {
		changes[n].done = make(chan error, 1)
		c.queue = append(c.queue, &changes[n])
	}
	c.mu.Unlock()
	for n := range changes {
		err = cmp.Or(err, c.await(base, &changes[n], began))
	}
	return err
}

// await runs batches, or waits for those of other callers, until a change is saved.
func (c *Chain) await(base Base, change *Change, began time.Time) error {
	for len(change.done) == 0 {
		select {
		case err := <-change.done:
			return err
		case c.turn <- struct{}{}:
			c.saveBatch(base, change)
			c.dir.Device.Advanced(began)
		}
	}
	return <-change.done
}

// batch is the saves that share a sync.
type batch struct {
	chain   *Chain
	base    Base
	layers  layers
	bitmaps bitmaps

	buffer  *Blocks
	used    int64 // bytes of the buffer
	steps   int
	parts   []Blocks  // to read
	changes []*Change // one for each part
	records []entry

	hasWrite bool // one of its changes may stream
	early    earlyReads
	ahead    Ranges // what its streams are about to write
}

// saveBatch saves a batch from the queue, unless own is done. It releases the turn.
func (c *Chain) saveBatch(base Base, own *Change) {
	defer func() { <-c.turn }()
	if len(own.done) > 0 {
		return
	}
	b := batch{chain: c, base: base, buffer: batchBuffers.Get().(*Blocks)}
	defer batchBuffers.Put(b.buffer)
	c.mu.Lock()
	waiting := c.queue
	b.layers, b.bitmaps, c.queue = c.layers, c.bitmaps, nil
	b.early, c.early = c.early, nil
	c.mu.Unlock()
	defer b.early.free()

	var taken, unfinished []*Change
	for ; len(waiting) > 0 && !b.full(); waiting = waiting[1:] {
		change, before := waiting[0], len(b.parts)+len(b.records)
		if err := b.take(change); err != nil || len(change.Ranges) == 0 && len(b.parts)+len(b.records) == before {
			b.discard(change)
			change.done <- err
		} else {
			taken = append(taken, change)
		}
	}
	b.followStreams(taken)
	err := b.save()
	for _, change := range taken {
		if err != nil || len(change.Ranges) == 0 {
			change.done <- err
		} else {
			unfinished = append(unfinished, change)
		}
	}
	if len(waiting)+len(unfinished) > 0 {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.queue = slices.Concat(waiting, c.queue, unfinished) // a long change takes turns with the others
	}
}

func (b *batch) full() bool { return b.used == batchBytes || b.steps >= batchSteps }

// take moves as much of a change into the batch as fits.
func (b *batch) take(change *Change) error {
	for ; len(change.Ranges) > 0 && !b.full(); b.steps++ {
		r := change.Ranges[0]
		r.Off = max(r.Off, change.next)
		needed, err := b.bitmapAt(r.Off)
		if err != nil {
			return err
		}
		part, kind := needed.first(r.Clip(b.chain.extentAt(r.Off))), Inherited
		if part.Len() >= probeFrom {
			if kind, part.End, err = b.base.Probe(part); err != nil {
				return err
			}
		}
		if kind != Inherited {
			b.records = append(b.records, entry{Range: part, Kind: kind})
		} else if part.Len() > 0 {
			part.End = min(part.End, part.Off+batchBytes-b.used)
			blocks := b.buffer.Part(Range{Off: 0, End: part.Len()}.Shift(b.used))
			blocks.Off = part.Off
			b.parts, b.changes, b.used = append(b.parts, blocks), append(b.changes, change), b.used+part.Len()
		}
		if change.next = part.End; part.End == r.End {
			change.Ranges = change.Ranges[1:]
		}
	}
	return nil
}

// discard removes the parts of the last change, whose caller is about to reuse its memory.
func (b *batch) discard(change *Change) {
	for n := len(b.parts) - 1; n >= 0 && b.changes[n] == change; n-- {
		b.parts, b.changes = b.parts[:n], b.changes[:n]
	}
}

func (b *batch) save() error {
	content, err := b.read()
	if err != nil || len(b.records) == 0 {
		return err
	}
	if err := b.widenHoles(); err != nil {
		return err
	}
	if err := b.prepareJournal(); err != nil {
		return err
	}
	g := &b.layers.target().log
	appended := Blocks{Off: g.end, Data: content}
	written, err := b.saveAhead(content)
	if err != nil {
		return err
	}
	slots := Range{Off: g.end, End: g.end + int64(max(written, len(content)))}
	if slots.Len() == 0 {
		return b.commit()
	}
	setSlots(b.records, slots.Off)
	if g.end = slots.End; written > 0 {
		err = b.commit()
	} else if err = g.writeAhead(len(content)); err == nil {
		err = b.commit(appended)
	}
	if err != nil { // the journal may name these slots, so none is reused
		b.layers.target().drop(slots)
		b.chain.changes.Add(1)
	}
	return err
}

// prepareJournal makes room for the records.
func (b *batch) prepareJournal() error {
	c, target, pages := b.chain, b.layers.target(), pagesFor(len(b.records))
	if target.journal.fits(pages) && c.buffered <= maxBuffered {
		return nil
	}
	if b.hasWrite && target.log.end == 0 && c.dir.Device.Available() >= ampleRoom {
		if err := b.startLog(target); !errors.Is(err, block.ErrNoSpace) {
			return err
		}
		target.log.trim()
	}
	return c.checkpoint(b.base, target, pages)
}

// startLog gives an empty log a journal and zeros for many batches, all within one checkpoint. The
// first write after a snapshot is seldom the last.
func (b *batch) startLog(target *Layer) error {
	if err := target.log.writeZeros((&journal{pages: firstJournal}).area().End); err != nil {
		return err
	}
	return b.chain.checkpoint(b.base, target, firstJournal)
}

// commit makes the records durable, with their blocks in the log.
func (b *batch) commit(appended ...Blocks) error {
	target, list := b.layers.target(), sorted(b.records)
	if err := target.journal.write(&target.log, list, appended...); err != nil {
		return err
	}
	if err := target.log.sync(); err != nil {
		return err
	}
	b.publish(target, list)
	return nil
}

// read adds the records of the parts, and returns the content of the Stored ones.
func (b *batch) read() (content []byte, err error) {
	if err := b.base.Read(b.early.fill(b.parts, b.chain.changes.Load())); err != nil {
		return nil, err
	}
	content = b.buffer.Data[:0]
	for n, part := range b.parts {
		for r := range part.Range().Split(BlockSize) {
			old, found := part.At(r.Off)
			if found.Expects {
				b.changes[n].repair(r, old, found)
			}
			e := recordOf(r.Off, old, *found)
			if (*entries)(&b.records).add(e); e.Kind == Stored {
				content = append(content, old...)
			}
		}
	}
	return content, nil
}

// repair replaces a bad block by its new content, if that is what it should have been.
func (c *Change) repair(r Range, old []byte, found *block.Inspected) {
	if at := r.Shift(-c.Off); at.Off >= 0 && at.End <= int64(len(c.Data)) && crc32c.Block(c.Data[at.Off:]) == found.Expected {
		copy(old, c.Data[at.Off:])
		*found = block.Inspected{Sum: found.Expected}
	}
}

// widenHoles extends each record of zeros over the hole around it, so that further writes there need
// no save. A base cannot search backwards, so this tries a few starting points.
func (b *batch) widenHoles() error {
	for n, e := range b.records {
		extent := b.chain.extentAt(e.Off)
		if e.Kind != Zeros || e.Len() >= extent.Len() {
			continue
		}
		for _, start := range []int64{extent.Off, max(extent.Off, e.Off/block.MaxFill*block.MaxFill), e.Off} {
			around := b.bitmaps[extent.Off].first(Range{Off: start, End: extent.End})
			if around.Off > e.Off || around.End < e.End {
				continue
			}
			kind, end, err := b.base.Probe(around)
			if err != nil {
				return err
			}
			if kind == Zeros && end >= e.End {
				b.records[n].Range = Range{Off: around.Off, End: end}
				break
			}
		}
	}
	return nil
}

// publish shows durable records to the readers, and only then lets the writers pass.
func (b *batch) publish(target *Layer, list entries) {
	c := b.chain
	target.put(list)
	target.saved.Store(c.saves.Load() + 1)
	c.saves.Add(1)
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, e := range list {
		for part := range e.Split(c.dir.ExtentSize) {
			if extent := c.extentAt(part.Off); part == extent {
				b.bitmaps[extent.Off] = nil
			} else if needed := b.bitmaps[extent.Off]; needed != nil {
				needed.set(part, false)
			}
		}
	}
}
