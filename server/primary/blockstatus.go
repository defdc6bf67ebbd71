package primary

import (
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/server/block"
)

// Status implements block.Device. It waits for promises, as a read does, but not for copies, nor in the range lock: what is
// blocked, or being changed, is called data.
func (d *device) Status(dst []block.Status, off, length int64, limit int) ([]block.Status, error) {
	first := len(dst)
	for length > 0 && len(dst)-first < limit {
		p := d.v.look(off, off+length)
		from := len(dst)
		switch {
		case p.Unborn:
			dst = append(dst, block.Status{Length: p.Length, Hole: true, Zero: true})
		case p.Member == nil:
			dst = append(dst, block.Status{Length: p.Length})
		default:
			more, err := p.Member.Status(dst, off, p.Length, limit-(len(dst)-first))
			if err != nil { // the disk's instance has ended, or fails here: a read finds out
				more = append(dst[:from], block.Status{Length: p.Length})
			}
			dst = more
		}
		covered := int64(0)
		for _, s := range dst[from:] {
			covered += s.Length
		}
		if covered <= 0 || covered > p.Length {
			return dst[:first], fmt.Errorf("%w: a status of %d bytes covers %d", block.ErrIO, p.Length, covered)
		}
		if p.Member != nil {
			steady := d.v.steady(off, covered, p.Member) // by now
			dst, covered = shorten(dst, covered-steady), steady
			if covered == 0 {
				continue
			}
		}
		if from > first && from < len(dst) && sameKind(dst[from-1], dst[from]) {
			dst[from-1].Length += dst[from].Length
			dst = slices.Delete(dst, from, from+1)
		}
		off += covered
		length -= covered
	}
	return dst, nil
}

// steady is how much of [off, off+length), from off on, nobody is changing and is still on a member: what left it may be removed there.
func (v *volume) steady(off, length int64, on Member) int64 {
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.core.Stable(off, length, on)
}

// shorten takes the last excess bytes from what dst describes.
func shorten(dst []block.Status, excess int64) []block.Status {
	for excess > 0 {
		last := &dst[len(dst)-1]
		if last.Length > excess {
			last.Length -= excess
			break
		}
		excess -= last.Length
		dst = dst[:len(dst)-1]
	}
	return dst
}

func sameKind(a, b block.Status) bool { return a.Hole == b.Hole && a.Zero == b.Zero }

// look waits, for a moment, until it is known that no other primary may know better.
func (v *volume) look(off, end int64) (p Stretch) {
	t := time.NewTimer(settleTime)
	defer t.Stop()
	for {
		var heard chan struct{}
		v.event(func(c *Core) {
			if p = c.Look(off, end); p.Asked {
				if v.heard == nil {
					v.heard = make(chan struct{})
				}
				heard = v.heard
			}
		})
		if heard == nil {
			return p
		}
		select {
		case <-heard:
		case <-t.C:
			return p
		}
	}
}

// hear lets look go on: a call to a copy or to the metadata service was answered.
func (v *volume) hear() {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.heard != nil {
		close(v.heard)
		v.heard = nil
	}
}
