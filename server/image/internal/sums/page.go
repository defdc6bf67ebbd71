package sums

import (
	"encoding/binary"
	"math"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/sumpage"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/internal/crc32c"
)

// The layout of head.sum; CHECKSUMS.md has the table.
const (
	FileName       = "head.sum"
	sumSector      = 512 // bytes that a device writes atomically
	sectorsPerPage = index.PageSize / sumSector
	sumsPerPage    = index.PageSpan / grid.Grain
	sumsPerSector  = sumsPerPage / sectorsPerPage
	sumsAt         = 8 // in a sector
	statesAt       = sumsAt + 4*sumsPerSector
)

// BlockSum returns the checksum of the block at the start of p. It is 0 for zeros.
func BlockSum(p []byte) uint32 { return crc32c.Block(p) }

// State says what a stored checksum is worth.
type State uint8

// The states of a checksum.
const (
	Trusted        State = iota
	Uncertain            // a crash or a failed write may have outdated it
	Absent               // the data was written without checksums
	Interrupted          // a crash left none
	Destroyed            // its page was damaged
	condemned            // no replica had the content with this checksum
	CondemnedBlind       // likewise, but the checksum is unknown
	sumStates
)

// Entry is the checksum of one block. The zero value describes a block of zeros.
type Entry struct {
	Sum   uint32
	State State
}

// Condemned reports whether no replica had the block.
func (e Entry) Condemned() bool { return e.State >= condemned }

// Condition classifies a block whose content has the given checksum.
func (e Entry) Condition(sum uint32) block.Condition {
	switch matches := sum == e.Sum; {
	case matches && (e.State == Trusted || e.State == condemned):
		return block.Good
	case e.State == Trusted:
		return block.Corrupt
	case e.State == Absent:
		return block.Unchecked
	case matches && e.State == Uncertain:
		return block.Plausible
	case e.State == Uncertain || e.State == Interrupted:
		return block.Suspect
	case e.State == Destroyed:
		return block.Uncovered
	}
	return block.Condemned
}

// Describe completes the description of a block that is Unreadable or has its Sum.
func (e Entry) Describe(b *block.Inspected) {
	if b.Condition != block.Unreadable {
		b.Condition = e.Condition(b.Sum)
	}
	if b.Condition.Bad() && (e.State == Trusted || e.State == condemned) {
		b.Expected, b.Expects = e.Sum, true
	}
}

// StoredPage is a page of head.sum, in its stored form. Each sector is valid on its own, so that a
// torn write loses nothing that was durable.
type StoredPage [sumpage.Size]byte

func (p *StoredPage) sector(k int) *sumsSector { return (*sumsSector)(p[k*sumSector:]) }

// Get returns the entry of the page's n-th block.
func (p *StoredPage) Get(n int) Entry {
	s, n := p.sector(n/sumsPerSector), n%sumsPerSector
	return Entry{Sum: binary.LittleEndian.Uint32(s[sumsAt+4*n:]), State: State(s[statesAt+n/2] >> (n % 2 * 4) & 0xf)}
}

// Set replaces the entry of the page's n-th block. A kill between its two stores never leaves the old
// sum trusted in the new state, nor a sum that is not to be trusted in the old one.
func (p *StoredPage) Set(n int, e Entry) {
	s, n := p.sector(n/sumsPerSector), n%sumsPerSector
	if e.State == Trusted {
		binary.LittleEndian.PutUint32(s[sumsAt+4*n:], e.Sum)
	}
	shift := n % 2 * 4
	s[statesAt+n/2] = s[statesAt+n/2]&^(0xf<<shift) | byte(e.State)<<shift
	if e.State != Trusted {
		binary.LittleEndian.PutUint32(s[sumsAt+4*n:], e.Sum)
	}
}

// Reset gives all blocks one state, and the checksum of zeros.
func (p *StoredPage) Reset(state State) {
	for k := range sectorsPerPage {
		p.sector(k).reset(state)
	}
}

// Seal completes the sectors' headers, so that the page can be written.
func (p *StoredPage) Seal(number int64) {
	for k := range sectorsPerPage {
		s := p.sector(k)
		binary.LittleEndian.PutUint32(s[4:], sectorNumber(number, k))
		binary.LittleEndian.PutUint32(s[:], crc32c.Checksum(s[4:]))
	}
}

// Salvage resets the sectors that are not intact parts of the page with this number. It reports
// whether all were intact.
func (p *StoredPage) Salvage(number int64, lost State) (intact bool) {
	intact = true
	for k := range sectorsPerPage {
		if s := p.sector(k); !s.valid(sectorNumber(number, k)) {
			s.reset(lost)
			intact = false
		}
	}
	return intact
}

// sectorNumber is the position of a page's k-th sector in the file, modulo 2³².
func sectorNumber(page int64, k int) uint32 { return uint32(page*sectorsPerPage + int64(k)) }

type sumsSector [sumSector]byte

func (s *sumsSector) reset(state State) {
	clear(s[:statesAt])
	for n := statesAt; n < sumSector; n++ {
		s[n] = byte(state) * 0x11
	}
}

func (s *sumsSector) valid(number uint32) bool {
	if binary.LittleEndian.Uint32(s[4:]) != number || binary.LittleEndian.Uint32(s[:]) != crc32c.Checksum(s[4:]) {
		return false
	}
	const ones = 0x1111111111111111
	for n := statesAt; n < sumSector; n += 8 {
		// Adding 8-sumStates sets the top bit of every unknown state that lacks it.
		if states := binary.LittleEndian.Uint64(s[n:]); (states|(states+ones*uint64(8-sumStates)))&(8*ones) != 0 {
			return false
		}
	}
	return true
}

// BlankState returns the state of the blocks of a page that is not stored.
func BlankState(legacy bool) State {
	if legacy {
		return Absent
	}
	return Trusted
}

// Distrust makes the checksums of a stored page uncertain where data may have changed: in some
// regions, except for the blocks that a witness reads. It may block if there are witnesses.
func (p *StoredPage) Distrust(l index.PageLayout, number int64, regions uint64, w index.Witnesses) {
	p.distrustWithin(grid.Ranges{{End: math.MaxInt64}}, l, number, regions, w)
}

// distrustWithin is Distrust for the blocks of a set.
func (p *StoredPage) distrustWithin(set grid.Ranges, l index.PageLayout, number int64, regions uint64, w index.Witnesses) {
	start, end := l.Span(number)
	changed := grid.Ranges{{Off: start, End: end}}.Within(set)
	if w != nil && len(changed) > 0 {
		changed = changed.Without(w.Unchanged(changed.Bounds()))
	}
	for at := range changed.Blocks {
		n := int((at - start) / grid.Grain)
		if e := p.Get(n); e.State == Trusted && regions>>(at%l.ExtentSize/l.RegionSize())&1 != 0 {
			p.Set(n, Entry{e.Sum, Uncertain})
		}
	}
}

// EntryOf returns the checksum with which a block keeps its condition in another image.
func EntryOf(b block.Inspected) Entry {
	switch {
	case b.Condition == block.Good:
		return Entry{Sum: b.Sum}
	case b.Condition == block.Unchecked:
		return Entry{State: Absent}
	case b.Condition == block.Plausible:
		return Entry{b.Sum, Uncertain}
	case b.Condition == block.Suspect:
		return Entry{State: Interrupted}
	case b.Condition == block.Uncovered:
		return Entry{State: Destroyed}
	case !b.Expects:
		return Entry{State: CondemnedBlind}
	case b.Condition == block.Condemned:
		return Entry{b.Expected, condemned}
	}
	return Entry{Sum: b.Expected}
}

// MayBeHole reports whether Status may call a block a hole. One whose checksum is uncertain counts
// as data, so that the next scrub or resync visits it and resolves it.
func MayBeHole(c block.Condition) bool { return c == block.Good || c == block.Unchecked }
