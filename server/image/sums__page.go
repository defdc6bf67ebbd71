package image

import (
	"github.com/gabion-storage/gabion/internal/base/sumpage"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/internal/crc32c"
)

// The layout of head.sum; CHECKSUMS.md has the table.
const (
	sumFile        = "head.sum"
	sumSector      = 512 // bytes that a device writes atomically
	sectorsPerPage = pageSize / sumSector
	sumsPerPage    = pageSpan / grid.Grain
	sumsPerSector  = sumsPerPage / sectorsPerPage
	sumsAt         = 8 // in a sector
	statesAt       = sumsAt + 4*sumsPerSector
)

// blockSum returns the checksum of the block at the start of p. It is 0 for zeros.
func blockSum(p []byte) uint32 { return crc32c.Block(p) }

// sumState says what a stored checksum is worth.
type sumState uint8

const (
	trusted        sumState = iota
	uncertain               // a crash or a failed write may have outdated it
	absent                  // the data was written without checksums
	interrupted             // a crash left none
	destroyed               // its page was damaged
	condemned               // no replica had the content with this checksum
	condemnedBlind          // likewise, but the checksum is unknown
	sumStates
)

// entry is the checksum of one block. The zero value describes a block of zeros.
type entry struct {
	sum   uint32
	state sumState
}

func (e entry) condemned() bool { return e.state >= condemned }

// condition classifies a block whose content has the given checksum.
func (e entry) condition(sum uint32) block.Condition {
	switch matches := sum == e.sum; {
	case matches && (e.state == trusted || e.state == condemned):
		return block.Good
	case e.state == trusted:
		return block.Corrupt
	case e.state == absent:
		return block.Unchecked
	case matches && e.state == uncertain:
		return block.Plausible
	case e.state == uncertain || e.state == interrupted:
		return block.Suspect
	case e.state == destroyed:
		return block.Uncovered
	}
	return block.Condemned
}

// describe completes the description of a block that is Unreadable or has its Sum.
func (e entry) describe(b *block.Inspected) {
	if b.Condition != block.Unreadable {
		b.Condition = e.condition(b.Sum)
	}
	if b.Condition.Bad() && (e.state == trusted || e.state == condemned) {
		b.Expected, b.Expects = e.sum, true
	}
}

// sumPage is a page of head.sum, in its stored form. Each sector is valid on its own, so that a torn
// write loses nothing that was durable.
type sumPage [sumpage.Size]byte

func (p *sumPage) sector(k int) *sumsSector { return (*sumsSector)(p[k*sumSector:]) }

func (p *sumPage) get(n int) entry {
	s, n := p.sector(n/sumsPerSector), n%sumsPerSector
	return entry{sum: le.Uint32(s[sumsAt+4*n:]), state: sumState(s[statesAt+n/2] >> (n % 2 * 4) & 0xf)}
}

func (p *sumPage) set(n int, e entry) {
	s, n := p.sector(n/sumsPerSector), n%sumsPerSector
	le.PutUint32(s[sumsAt+4*n:], e.sum)
	shift := n % 2 * 4
	s[statesAt+n/2] = s[statesAt+n/2]&^(0xf<<shift) | byte(e.state)<<shift
}

// reset gives all blocks one state, and the checksum of zeros.
func (p *sumPage) reset(state sumState) {
	for k := range sectorsPerPage {
		p.sector(k).reset(state)
	}
}

// seal completes the sectors' headers, so that the page can be written.
func (p *sumPage) seal(number int64) {
	for k := range sectorsPerPage {
		s := p.sector(k)
		le.PutUint32(s[4:], sectorNumber(number, k))
		le.PutUint32(s[:], crc32c.Checksum(s[4:]))
	}
}

// salvage resets the sectors that are not intact parts of the page with this number. It reports
// whether all were intact.
func (p *sumPage) salvage(number int64, lost sumState) (intact bool) {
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

func (s *sumsSector) reset(state sumState) {
	clear(s[:statesAt])
	for n := statesAt; n < sumSector; n++ {
		s[n] = byte(state) * 0x11
	}
}

func (s *sumsSector) valid(number uint32) bool {
	if le.Uint32(s[4:]) != number || le.Uint32(s[:]) != crc32c.Checksum(s[4:]) {
		return false
	}
	const ones = 0x1111111111111111
	for n := statesAt; n < sumSector; n += 8 {
		// Adding 8-sumStates sets the top bit of every unknown state that lacks it.
		if states := le.Uint64(s[n:]); (states|(states+ones*uint64(8-sumStates)))&(8*ones) != 0 {
			return false
		}
	}
	return true
}

// blankState returns the state of the blocks of a page that is not stored.
func blankState(legacy bool) sumState {
	if legacy {
		return absent
	}
	return trusted
}

// distrust makes the checksums of a stored page uncertain where data may have changed: in some regions,
// except for the blocks that a witness reads. It may block if there are witnesses.
func (p *sumPage) distrust(l sumLayout, number int64, regions uint64, w witnesses) {
	start, end := l.span(number)
	changed := grid.Ranges{{Off: start, End: end}}
	if w != nil {
		changed = changed.Without(w.unchanged(changed[0]))
	}
	for at := range changed.Blocks {
		n := int((at - start) / grid.Grain)
		if e := p.get(n); e.state == trusted && regions>>(at%l.ExtentSize/l.RegionSize())&1 != 0 {
			p.set(n, entry{e.sum, uncertain})
		}
	}
}

// entryOf returns the checksum with which a block keeps its condition in another image.
func entryOf(b block.Inspected) entry {
	switch {
	case b.Condition == block.Good:
		return entry{sum: b.Sum}
	case b.Condition == block.Unchecked:
		return entry{state: absent}
	case b.Condition == block.Plausible:
		return entry{b.Sum, uncertain}
	case b.Condition == block.Suspect:
		return entry{state: interrupted}
	case b.Condition == block.Uncovered:
		return entry{state: destroyed}
	case !b.Expects:
		return entry{state: condemnedBlind}
	case b.Condition == block.Condemned:
		return entry{b.Expected, condemned}
	}
	return entry{sum: b.Expected}
}

// mayBeHole reports whether Status may call a block a hole. One whose checksum is uncertain counts
// as data, so that the next scrub or resync visits it and resolves it.
func mayBeHole(c block.Condition) bool { return c == block.Good || c == block.Unchecked }
