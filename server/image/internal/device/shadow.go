package device

import (
	"cmp"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"unsafe"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/internal/shm"
	"github.com/gabion-storage/gabion/server/vfs"
)

// This file has the shadow: the memory in which a disk's checksums survive a killed process.
// "A killed process" in CHECKSUMS.md has the rules and the layout.

// The kinds of slots.
const (
	slotFree    = iota
	slotShadow  // the first slot: the instance and the token
	slotImage   // makes the other slots of its trace valid
	slotPage    // a page of head.sum
	slotExtents // a word for each of wordsPerSlot extents
	slotFlights // the writes in flight
)

// shadowVersion is the number of the first slot. It changes with the layout.
const shadowVersion = 2

// Slot is a unit of the shadow.
type Slot struct {
	tag    atomic.Uint64 // the trace's number << 8 | the kind; stored last
	number int64
	_      [48]byte
	Data   [4096]byte
}

func (s *Slot) publish(trace, kind uint64, number int64) {
	s.number = number
	s.tag.Store(trace<<8 | kind)
}

// shadow is safe for concurrent use. Its lock is taken last, and never held across I/O of a disk.
type shadow struct {
	mu      sync.Mutex
	memory  shm.Memory // nil: the disk has no shadow
	first   *Slot      // nil: the next process will ignore the shadow
	free    []*Slot
	traces  uint64              // the highest number of a trace
	remains map[string]*Remains // by image, until that is opened
}

func slotsOf(chunk []byte) []Slot {
	return unsafe.Slice((*Slot)(unsafe.Pointer(&chunk[0])), len(chunk)/int(unsafe.Sizeof(Slot{})))
}

// OpenShadow continues the shadow of the previous process if that is valid, and otherwise starts
// a new one, whose token is the UUID of this process. OpenInstance must precede it.
func (d *Device) OpenShadow(process block.UUID, where vfs.Identity) error {
	s, i := &d.shadow, d.instance
	s.remains = map[string]*Remains{}
	var err error
	if where.Reusable { // the instance can outlast a remount, which may have lost writes
		err = errors.New("the kernel cannot tell mounts of this file system apart; use XFS, ext4, or Linux 6.8 or later")
	} else if i.dir != nil { // otherwise no process can continue the instance
		s.memory, err = i.fs.SharedMemory(d.Name, i.path)
	}
	if s.memory != nil {
		token, _ := vfs.ReadFile(d.Dir, TokenFile, JSONLimit) // without it, the shadow is invalid
		if d.adoptShadow(string(i.uuid[:]) + string(token)) {
			return nil
		}
	}
	if err := Unless(d.Dir.Unlink(TokenFile), block.ErrNotFound); err != nil {
		return err
	}
	if s.memory != nil {
		err = d.startShadow(process)
	}
	if err != nil && !errors.Is(err, block.ErrUnsupported) {
		d.warnOfShadow(err)
	}
	return OnlyIO(err)
}

func (d *Device) warnOfShadow(cause error) {
	d.Log.Warn("shared memory is unavailable; after a kill, this disk will distrust as many checksums as after a power cut",
		"disk_id", d.Name, "err", cause)
}

// adoptShadow takes over the slots that a previous process has left. It frees them all and returns false,
// unless the first one has the identity.
func (d *Device) adoptShadow(identity string) (valid bool) {
	s := &d.shadow
	var slots []*Slot
	for _, chunk := range s.memory.Chunks() {
		for n := range slotsOf(chunk) {
			slots = append(slots, &slotsOf(chunk)[n])
		}
	}
	const size = 2 * len(block.UUID{})
	if len(slots) > 0 && slots[0].tag.Load() == slotShadow && slots[0].number == shadowVersion && string(slots[0].Data[:size]) == identity {
		s.first = slots[0]
		slots = s.findRemains(slots[1:])
	} else if slices.ContainsFunc(slots, func(s *Slot) bool { return uint8(s.tag.Load()) == slotImage }) {
		d.Log.Warn("the checksums in shared memory are discarded, because the disk may have been remounted, failed or changed; "+
			"it distrusts as many checksums as after a power cut", "disk_id", d.Name)
	}
	s.release(slots...)
	return s.first != nil
}

// startShadow stores a new token. It needs no sync, because the shadow does not outlast the boot.
func (d *Device) startShadow(token block.UUID) error {
	s := &d.shadow
	if len(s.free) == 0 {
		if err := s.grow(); err != nil {
			return err
		}
	}
	f, err := d.Dir.Open(TokenFile, vfs.Create|vfs.Exclusive)
	if err != nil {
		return err
	}
	if err := cmp.Or(WriteAll(f, token[:]), f.Close()); err != nil {
		return err
	}
	s.first, s.free = s.free[0], s.free[1:]
	copy(s.first.Data[copy(s.first.Data[:], d.instance.uuid[:]):], token[:])
	s.first.publish(0, slotShadow, shadowVersion)
	return nil
}

// grow is called with mu held, or before the shadow is in use. So is release.
func (s *shadow) grow() error {
	chunk, err := s.memory.Grow()
	for n := 0; err == nil && n < len(slotsOf(chunk)); n++ {
		s.free = append(s.free, &slotsOf(chunk)[n])
	}
	return err
}

func (s *shadow) release(slots ...*Slot) {
	for _, slot := range slots {
		slot.tag.Store(slotFree)
		s.free = append(s.free, slot)
	}
}

// abandon makes the next process ignore the shadow. Called with mu held.
func (s *shadow) abandon() {
	if s.first != nil {
		s.first.tag.Store(slotFree)
		s.first = nil
	}
}

// abandonShadow must precede the end of a write whose checksums could not be recorded.
func (d *Device) abandonShadow() {
	d.shadow.mu.Lock()
	defer d.shadow.mu.Unlock()
	d.shadow.abandon()
}

// TakeSlot returns a slot with any content. It returns nil only if the next process will ignore the
// shadow, so the caller may then do without one.
func (d *Device) TakeSlot() *Slot {
	s := &d.shadow
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.free) == 0 && s.first != nil {
		if err := s.grow(); err != nil {
			s.abandon()
			d.Spawn(func() { d.warnOfShadow(err) })
		}
	}
	if len(s.free) == 0 {
		return nil
	}
	slot := s.free[len(s.free)-1]
	s.free = s.free[:len(s.free)-1]
	return slot
}

// FreeSlot takes a slot back.
func (d *Device) FreeSlot(slot *Slot) {
	d.shadow.mu.Lock()
	defer d.shadow.mu.Unlock()
	d.shadow.release(slot)
}

// closeShadow keeps the memory if it has the remains of some image. No image may be
// open.
func (d *Device) closeShadow() {
	s := &d.shadow
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.memory != nil {
		s.memory.Close(s.first != nil && len(s.remains) > 0)
	}
	s.memory, s.first, s.free, s.remains = nil, nil, nil, nil
}
