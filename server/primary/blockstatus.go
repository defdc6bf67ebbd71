package primary

import (
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// Status implements block.Device. Like a read it waits for leases, but it waits neither for
// replicas nor in the range lock. It reports blocked ranges, and ranges being written, as data.
func (d *device) Status(dst []block.Status, off, length int64, limit int) ([]block.Status, error) {
	first := len(dst)
	for length > 0 && len(dst)-first < limit {
		p := d.v.locate(off, off+length)
		from := len(dst)
		switch {
		case p.Unallocated:
			dst = append(dst, block.Status{Length: p.Length, Hole: true, Zero: true})
		case p.Handle == nil:
			dst = append(dst, block.Status{Length: p.Length})
		default:
			more, err := p.Handle.Status(dst, off, p.Length, limit-(len(dst)-first))
			if err != nil { // report data; a read will discover the failure
				more = append(dst[:from], block.Status{Length: p.Length})
			}
			dst = more
		}
		covered := int64(0)
		for _, s := range dst[from:] {
			covered += s.Length
		}
		if covered <= 0 || covered > p.Length {
			return dst[:first], fmt.Errorf("%w: a block status query for %d bytes returned %d bytes", block.ErrIO, p.Length, covered)
		}
		short := covered < p.Length // the replica has done as much work as one request may cause
		if p.Handle != nil {
			// A write may have started meanwhile.
			stable := d.v.ask(func(c *core.Core) int64 { return c.Stable(off, covered, p.Handle) })
			dst, covered = shorten(dst, covered-stable), stable
			if covered == 0 {
				continue
			}
		}
		if from > first && from < len(dst) && sameKind(dst[from-1], dst[from]) {
			dst[from-1].Length += dst[from].Length
			dst = slices.Delete(dst, from, from+1)
		}
		if short {
			break
		}
		off += covered
		length -= covered
	}
	return dst, nil
}

// shorten removes excess bytes from the end of the range that dst describes.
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

// locate calls Core.Look, and waits briefly if a lease must be obtained first.
func (v *volume) locate(off, end int64) (p core.Stretch) {
	t := time.NewTimer(briefWait)
	defer t.Stop()
	for {
		var callDone chan struct{}
		v.event(func(c *core.Core) {
			if p = c.Look(off, end); p.Asked {
				if v.callDone == nil {
					v.callDone = make(chan struct{})
				}
				callDone = v.callDone
			}
		})
		if callDone == nil {
			return p
		}
		select {
		case <-callDone:
		case <-t.C:
			return p
		}
	}
}

// notifyCallDone wakes locate after a call to a replica or to the metadata service has returned.
func (v *volume) notifyCallDone() {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.callDone != nil {
		close(v.callDone)
		v.callDone = nil
	}
}
