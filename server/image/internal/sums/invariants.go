package sums

import (
	"cmp"
	"fmt"
)

// CheckInvariants returns the first invariant that the checksums or their cache break. It is for
// tests, and visits all cached pages. No checkpoint may be running.
func (s *Sums) CheckInvariants() error {
	if err := cmp.Or(s.cache.checkLists(), s.checkPages(), s.checkDirtyPages()); err != nil {
		return fmt.Errorf("checksums of %s: %w", s.name, err)
	}
	if s.On() && !s.coverage.Summing() {
		return fmt.Errorf("checksums of %s: reads verify them, but writes do not keep them", s.name)
	}
	return nil
}

func (c *Cache) checkLists() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	pins := 0
	for _, l := range []*pageList{&c.clean, &c.dirty} {
		length := 0
		for p := l.head; p != nil; p = p.next {
			switch length++; {
			case c.list(p) != l:
				return fmt.Errorf("page %d of %s is in the wrong list", p.number, p.owner.name)
			case p.owner.pages[p.number] != p:
				return fmt.Errorf("page %d of %s is cached, but its image does not know it", p.number, p.owner.name)
			case !p.loading: // a load counts its pin when it has succeeded
				pins += p.pins
			}
		}
		if length != l.length {
			return fmt.Errorf("a list of %d pages counts %d", length, l.length)
		}
	}
	if pins != c.pins {
		return fmt.Errorf("the pages have %d pins, but the cache counts %d", pins, c.pins)
	}
	return nil
}

func (s *Sums) checkPages() error {
	s.cache.mu.Lock()
	defer s.cache.mu.Unlock()
	for number, p := range s.pages {
		if p.owner != s || p.number != number {
			return fmt.Errorf("page %d was reused, but the image still has it", number)
		}
	}
	return nil
}

// checkDirtyPages requires the stale bits by which a crash would distrust the stored version of a
// page.
func (s *Sums) checkDirtyPages() error {
	for _, number := range s.cached(func(p *Page) bool { return p.dirty }) {
		e := s.Layout.ExtentOf(number)
		if s.coverage.Holds(e) && s.coverage.InMemory(e).Stale&s.Layout.PageRegions(number) == 0 {
			return fmt.Errorf("page %d is dirty without a stale bit", number)
		}
	}
	return nil
}
