package sums

import "github.com/gabion-storage/gabion/server/image/internal/grid"

// maxHeld is the largest number of pages that a non-blocking operation uses.
const maxHeld = 4

// Held is the pages that a non-blocking operation has pinned. It may be empty if checksums are off.
type Held struct {
	pages [maxHeld]*Page
	n     int
}

// CanHold reports whether a non-blocking operation can use the checksums of a range.
func (s *Sums) CanHold(off, length int64) bool {
	return !s.coverage.Summing() || off%grid.Grain == 0 && length%grid.Grain == 0 && s.Layout.Page(off+length-1)-s.Layout.Page(off) < maxHeld
}

// Hold pins the pages of a range without a system call. If it returns false, it has pinned none.
func (s *Sums) Hold(h *Held, off, length int64) bool {
	return !s.On() || s.CanHold(off, length) && s.HoldFrom(FromMemory, h, off, length)
}

// HoldFrom pins all pages of a range that CanHold has accepted, or none.
func (s *Sums) HoldFrom(source PageSource, h *Held, off, length int64) bool {
	for n, last := s.Layout.Page(off), s.Layout.Page(off+length-1); n <= last; n++ {
		p, _ := s.cache.pin(source, s, n) // only fromDevice yields errors
		if p == nil {
			h.Release()
			return false
		}
		h.pages[h.n] = p
		h.n++
	}
	return true
}

// Release unpins the pages.
func (h *Held) Release() {
	for _, p := range h.pages[:h.n] {
		p.owner.cache.unpin(p)
	}
	*h = Held{}
}

// Readable reports whether a read may return data, which was read at off.
func (h *Held) Readable(data []byte, off int64) bool {
	for _, p := range h.pages[:h.n] {
		if !p.Readable(data, off) {
			return false
		}
	}
	return true
}

// AnyCondemned reports whether a range has a condemned block.
func (h *Held) AnyCondemned(off, end int64) (found bool) {
	for _, p := range h.pages[:h.n] {
		p.Entries(off, end, func(_ int64, e Entry) { found = found || e.Condemned() })
	}
	return found
}

// Pages returns the pinned pages, in order.
func (h *Held) Pages() []*Page { return h.pages[:h.n] }
