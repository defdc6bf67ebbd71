package device

import (
	"bytes"
	"sync/atomic"
	"unsafe"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// This file has what an open image keeps in the shadow, and what the next process finds of it.

const (
	wordsPerSlot = 512
	nameAt       = 16      // in an image's slot, after the counter of its header and the stamp of its files
	doubted      = 1 << 32 // in an extent's word, above the bits of its stored pages
)

// Flight is the range of a write in flight. Its end is 0 while it is vacant.
type Flight struct{ off, end atomic.Int64 }

func (s *Slot) words() *[wordsPerSlot]atomic.Uint64 {
	return (*[wordsPerSlot]atomic.Uint64)(unsafe.Pointer(&s.Data))
}

func (s *Slot) flights() *[wordsPerSlot / 2]Flight {
	return (*[wordsPerSlot / 2]Flight)(unsafe.Pointer(&s.Data))
}

// Trace is an open image's part of the shadow. The caller must order the calls of its methods, except
// those of KeepPage.
type Trace struct {
	disk    *Device
	id      uint64 // constant
	name    string // empty until Start
	counter uint64
	stamp   uint64
	image   *Slot           // nil until Publish
	extents map[int64]*Slot // nil after End
	others  []*Slot
	vacant  []*Flight
}

// NewTrace returns a trace that the next process ignores until Publish.
func (d *Device) NewTrace() *Trace {
	d.shadow.mu.Lock()
	defer d.shadow.mu.Unlock()
	d.shadow.traces++
	return &Trace{disk: d, id: d.shadow.traces, extents: map[int64]*Slot{}}
}

// add returns a published slot of zeros, or nil like TakeSlot.
func (t *Trace) add(kind uint64, number int64) *Slot {
	s := t.disk.TakeSlot()
	if s != nil {
		clear(s.Data[:])
		s.publish(t.id, kind, number)
		t.others = append(t.others, s)
	}
	return s
}

// Start allows Publish, for an image and the counter of its header.
func (t *Trace) Start(name string, counter uint64) { t.name, t.counter = name, counter }

// Publish makes a trace that has started valid. An image without stale bits does not need that, and
// saves the slot.
func (t *Trace) Publish() {
	if t.image != nil || t.name == "" {
		return
	}
	if t.image = t.disk.TakeSlot(); t.image != nil {
		clear(t.image.Data[:])
		copy(t.image.Data[nameAt:], t.name)
		t.NoteHeader(t.counter)
		t.NoteFiles(t.stamp)
		t.image.publish(t.id, slotImage, 0)
	}
}

// End frees the trace's slots except the pages, or else keeps them as the image's remains. No write
// may be in flight. Later calls have no effect.
func (t *Trace) End(keep bool) {
	s, slots := &t.disk.shadow, t.others
	if t.image != nil {
		slots = append([]*Slot{t.image}, slots...)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if keep && t.image != nil && s.first != nil { // an abandoned shadow may have missed a change
		s.remains[t.name] = &Remains{slots: slots, extents: t.extents}
	} else {
		s.release(slots...)
	}
	t.name, t.image, t.extents, t.others, t.vacant = "", nil, nil, nil, nil
}

// NoteHeader records the counter of a header that was written.
func (t *Trace) NoteHeader(counter uint64) {
	if t.counter = counter; t.image != nil {
		t.image.words()[0].Store(counter)
	}
}

// NoteFiles records the stamp that tells the image's files from copies of them.
func (t *Trace) NoteFiles(stamp uint64) {
	if t.stamp = stamp; t.image != nil {
		t.image.words()[1].Store(stamp)
	}
}

// KeepPage records that a slot has the current content of a page of head.sum, until it is freed.
func (t *Trace) KeepPage(s *Slot, number int64) { s.publish(t.id, slotPage, number) }

// NoteExtent records which pages of an extent are stored, and whether any is uncertain. It has no
// effect after End, which a write-back can outlast.
func (t *Trace) NoteExtent(e block.ExtentIndex, stored uint32, uncertain bool) {
	word, k := uint64(stored), int64(e/wordsPerSlot)
	if uncertain {
		word |= doubted
	}
	if t.extents != nil && t.extents[k] == nil && word != 0 {
		t.extents[k] = t.add(slotExtents, k)
	}
	if s := t.extents[k]; s != nil {
		s.words()[e%wordsPerSlot].Store(word)
	}
}

// Begin records a write before it changes any data. Finish must follow.
func (t *Trace) Begin(r grid.Range) *Flight {
	if t.Publish(); t.image == nil {
		return nil
	}
	if len(t.vacant) == 0 {
		s := t.add(slotFlights, 0)
		if s == nil {
			return nil
		}
		for n := range s.flights() {
			t.vacant = append(t.vacant, &s.flights()[n])
		}
	}
	f := t.vacant[len(t.vacant)-1]
	t.vacant = t.vacant[:len(t.vacant)-1]
	f.off.Store(r.Off)
	f.end.Store(r.End)
	return f
}

// Finish ends a write whose checksums are recorded. f may be nil.
func (t *Trace) Finish(f *Flight) {
	if f != nil {
		f.end.Store(0)
		t.vacant = append(t.vacant, f)
	}
}

// Remains is the trace that a killed process, or a close, has left of an image.
type Remains struct {
	Writing grid.Ranges // the blocks that were being written

	slots   []*Slot // the image's comes first
	pages   map[int64]*Slot
	extents map[int64]*Slot
}

// findRemains sorts slots by their images, and returns those that belong to none.
func (s *shadow) findRemains(slots []*Slot) (rest []*Slot) {
	newest := map[string]*Slot{} // a kill before the older one was dropped leaves two
	for _, slot := range slots {
		tag := slot.tag.Load()
		if s.traces = max(s.traces, tag>>8); uint8(tag) == slotImage {
			name, _, _ := bytes.Cut(slot.Data[nameAt:], []byte{0})
			if other := newest[string(name)]; other == nil || other.tag.Load() < tag {
				newest[string(name)] = slot
			}
		}
	}
	byTrace := map[uint64]*Remains{}
	for name, slot := range newest {
		r := &Remains{slots: []*Slot{slot}, pages: map[int64]*Slot{}, extents: map[int64]*Slot{}}
		s.remains[name], byTrace[slot.tag.Load()>>8] = r, r
	}
	for _, slot := range slots {
		if r := byTrace[slot.tag.Load()>>8]; r == nil {
			rest = append(rest, slot)
		} else if slot != r.slots[0] {
			r.add(slot)
		}
	}
	return rest
}

func (r *Remains) add(s *Slot) {
	r.slots = append(r.slots, s)
	switch uint8(s.tag.Load()) {
	case slotPage:
		r.pages[s.number] = s
	case slotExtents:
		r.extents[s.number] = s
	case slotFlights:
		for n := range s.flights() {
			if f := &s.flights()[n]; f.end.Load() > f.off.Load() {
				r.Writing = r.Writing.Union(grid.Ranges{{Off: f.off.Load(), End: f.end.Load()}})
			}
		}
	}
}

// Predecessor returns the remains of an image whose header has the counter, and whose files have the
// trace's stamp, or nil. They are valid until DropRemains.
func (t *Trace) Predecessor(name string, counter uint64) *Remains {
	d := t.disk
	d.shadow.mu.Lock()
	defer d.shadow.mu.Unlock()
	r := d.shadow.remains[name]
	if r == nil || counter-r.slots[0].words()[0].Load() > 1 { // a kill may have preceded NoteHeader
		return nil
	}
	if r.slots[0].words()[1].Load() != t.stamp {
		d.Spawn(func() {
			d.Log.Warn("an image's files have changed, so its checksums in shared memory are discarded", "disk_id", d.Name, "volume_id", name)
		})
		return nil
	}
	return r
}

// DropRemains frees the remains of the images that match.
func (d *Device) DropRemains(match func(image string) bool) {
	s := &d.shadow
	s.mu.Lock()
	defer s.mu.Unlock()
	for name, r := range s.remains {
		if match(name) {
			s.release(r.slots...)
			delete(s.remains, name)
		}
	}
}

// Page returns the slot with a page of head.sum, or nil if the file has the page's current content.
func (r *Remains) Page(number int64) *Slot { return r.pages[number] }

// Extent returns what NoteExtent has recorded last, or zeros.
func (r *Remains) Extent(e block.ExtentIndex) (stored uint32, uncertain bool) {
	var word uint64
	if s := r.extents[int64(e/wordsPerSlot)]; s != nil {
		word = s.words()[e%wordsPerSlot].Load()
	}
	return uint32(word), word&doubted != 0
}
