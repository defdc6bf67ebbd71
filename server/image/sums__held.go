package image

import "github.com/gabion-storage/gabion/server/image/internal/grid"

// maxHeld is the largest number of pages that a non-blocking operation uses.
const maxHeld = 4

// held is the pages that a non-blocking operation has pinned. It may be empty if checksums are off.
type held struct {
	pages [maxHeld]*cachedPage
	n     int
}

// canHold reports whether a non-blocking operation can use the checksums of a range.
func (s *sums) canHold(off, length int64) bool {
	return !s.index.Summing() || off%grid.Grain == 0 && length%grid.Grain == 0 && s.layout.page(off+length-1)-s.layout.page(off) < maxHeld
}

// hold pins the pages of a range without a system call. If it returns false, it has pinned none.
func (s *sums) hold(h *held, off, length int64) bool {
	return !s.on() || s.canHold(off, length) && s.holdFrom(fromMemory, h, off, length)
}

// holdFrom pins all pages of a range that canHold has accepted, or none.
func (s *sums) holdFrom(source pageSource, h *held, off, length int64) bool {
	for n, last := s.layout.page(off), s.layout.page(off+length-1); n <= last; n++ {
		p, _ := s.cache.pin(source, s, n) // only fromDevice yields errors
		if p == nil {
			h.release()
			return false
		}
		h.pages[h.n] = p
		h.n++
	}
	return true
}

// release unpins the pages.
func (h *held) release() {
	for _, p := range h.pages[:h.n] {
		p.owner.cache.unpin(p)
	}
	*h = held{}
}

// readable reports whether a read may return data, which was read at off.
func (h *held) readable(data []byte, off int64) bool {
	for _, p := range h.pages[:h.n] {
		if !p.readable(data, off) {
			return false
		}
	}
	return true
}

// anyCondemned reports whether a range has a condemned block.
func (h *held) anyCondemned(off, end int64) (found bool) {
	for _, p := range h.pages[:h.n] {
		p.entries(off, end, func(_ int64, e entry) { found = found || e.condemned() })
	}
	return found
}

// Pages returns the pinned pages, in order.
func (h *held) Pages() []*cachedPage { return h.pages[:h.n] }
