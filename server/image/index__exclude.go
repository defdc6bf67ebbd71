package image

import (
	"errors"
	"slices"
	"sort"
	"time"

	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// drainLimit is how long withoutWrites holds an extent's new writes behind a slow one.
const drainLimit = 100 * time.Millisecond

// errBusy means that withoutWrites has given up.
var errBusy = errors.New("a write is still running")

// withoutWrites calls do while no write runs in a range of one extent, or returns errBusy. The
// index counts running writes by extent, so it first drains all of that. The caller holds the extents.
func (x *index) withoutWrites(r grid.Range, do func() error) error {
	defer x.exclude(grid.Range{})
	if !x.drainExtent(r.Off) {
		return errBusy
	}
	x.exclude(r)
	return do()
}

// drainExtent excludes new writes from the extent at off, and reports whether the others ended.
func (x *index) drainExtent(off int64) bool {
	e, late := x.geometry.Extent(off), false
	timer := time.AfterFunc(drainLimit, func() {
		x.mu.Lock()
		defer x.mu.Unlock()
		late = true
		x.idle.Broadcast()
	})
	defer timer.Stop()
	x.mu.Lock()
	defer x.mu.Unlock()
	x.excluded = x.rangeOf(e)
	for r := x.record(e); r != nil && r.busy > 0; x.idle.Wait() {
		if late {
			return false
		}
	}
	return true
}

func (x *index) exclude(r grid.Range) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.excluded = r
	x.idle.Broadcast()
}

// excludes reports whether an access must wait for withoutWrites. Called with mu held.
func (x *index) excludes(a *access) bool {
	return a.off < x.excluded.End && x.excluded.Off < a.off+a.length && !a.amends
}

func (x *index) awaitAdmission(a *access) {
	x.mu.Lock()
	defer x.mu.Unlock()
	for x.excludes(a) {
		x.idle.Wait()
	}
}

// maxZeroed bounds index.zeroed. It exceeds the requests that a kernel device has outstanding.
const maxZeroed = 1024

// noteZeroed records that a range was zeroed in place. Any later access to it forgets that, unless it
// erases too.
func (x *index) noteZeroed(r grid.Range) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if len(x.zeroed) >= maxZeroed {
		x.zeroed = nil
	}
	x.zeroed = x.zeroed.Union(grid.Ranges{r})
}

// notZeroed returns the parts of a range that noteZeroed does not cover.
func (x *index) notZeroed(r grid.Range) grid.Ranges {
	x.mu.Lock()
	defer x.mu.Unlock()
	return grid.Ranges{r}.Without(x.zeroed)
}

// forgetZeroed drops the zeroed ranges that an access may change. Called with mu held.
func (x *index) forgetZeroed(a *access) {
	if a.erases || len(x.zeroed) == 0 {
		return
	}
	from := sort.Search(len(x.zeroed), func(n int) bool { return x.zeroed[n].End > a.off })
	to := sort.Search(len(x.zeroed), func(n int) bool { return x.zeroed[n].Off >= a.off+a.length })
	x.zeroed = slices.Delete(x.zeroed, from, to)
}
