package index

import (
	"errors"
	"slices"
	"sort"
	"time"

	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

// drainLimit is how long WithoutWrites holds an extent's new writes behind a slow one.
const drainLimit = 100 * time.Millisecond

// ErrBusy means that WithoutWrites has given up.
var ErrBusy = errors.New("a write is still running")

// WithoutWrites calls do while no write runs in a range of one extent, or returns ErrBusy. The
// index counts running writes by extent, so it first drains all of that. The caller holds the
// extents.
func (x *Index) WithoutWrites(r grid.Range, do func() error) error {
	defer x.exclude(grid.Range{})
	if !x.drainExtent(r.Off) {
		return ErrBusy
	}
	x.exclude(r)
	return do()
}

// drainExtent excludes new writes from the extent at off, and reports whether the others ended.
func (x *Index) drainExtent(off int64) bool {
	e, late := x.Geometry.Extent(off), false
	timer := time.AfterFunc(drainLimit, func() {
		x.mu.Lock()
		defer x.mu.Unlock()
		late = true
		x.idle.Broadcast()
	})
	defer timer.Stop()
	x.mu.Lock()
	defer x.mu.Unlock()
	x.excluded = x.RangeOf(e)
	for r := x.record(e); r != nil && r.busy > 0; x.idle.Wait() {
		if late {
			return false
		}
	}
	return true
}

func (x *Index) exclude(r grid.Range) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.excluded = r
	x.idle.Broadcast()
}

// excludes reports whether an access must wait for WithoutWrites. Called with mu held.
func (x *Index) excludes(a *Access) bool {
	return a.Off < x.excluded.End && x.excluded.Off < a.Off+a.Length && !a.Amends
}

func (x *Index) awaitAdmission(a *Access) {
	x.mu.Lock()
	defer x.mu.Unlock()
	for x.excludes(a) {
		x.idle.Wait()
	}
}

// maxZeroed bounds Index.zeroed. It exceeds the requests that a kernel device has outstanding.
const maxZeroed = 1024

// NoteZeroed records that a range was zeroed in place. Any later access to it forgets that, unless
// it erases too.
func (x *Index) NoteZeroed(r grid.Range) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if len(x.zeroed) >= maxZeroed {
		x.zeroed = nil
	}
	x.zeroed = x.zeroed.Union(grid.Ranges{r})
}

// NotZeroed returns the parts of a range that NoteZeroed does not cover.
func (x *Index) NotZeroed(r grid.Range) grid.Ranges {
	x.mu.Lock()
	defer x.mu.Unlock()
	return grid.Ranges{r}.Without(x.zeroed)
}

// forgetZeroed drops the zeroed ranges that an access may change. Called with mu held.
func (x *Index) forgetZeroed(a *Access) {
	if a.erases || len(x.zeroed) == 0 {
		return
	}
	from := sort.Search(len(x.zeroed), func(n int) bool { return x.zeroed[n].End > a.Off })
	to := sort.Search(len(x.zeroed), func(n int) bool { return x.zeroed[n].Off >= a.Off+a.Length })
	x.zeroed = slices.Delete(x.zeroed, from, to)
}
