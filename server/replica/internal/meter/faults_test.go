package meter

import (
	"math"
	"reflect"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

func TestFiguresReturnAfterAFaultAtEveryOperation(t *testing.T) {
	mem := vfstest.NewMem()
	testkit.Check(t, mem.MkdirAll("/disk"))
	var ops, first, last int // the operations from first to last fail, counted from 1
	var fault error
	l := newLabAt(t, vfstest.Inject(mem, func(vfstest.Op) error {
		if ops++; ops < first || ops > last {
			return nil
		}
		return fault
	}), "/disk")
	l.write(source, 0, 2*stripe)
	l.clone(source, 2, true)
	l.write(source, 0, stripe)
	l.verify("without a fault")
	l.restart()
	ops = 0
	wantUsed, wantSpaces := l.measure()
	total := ops
	t.Logf("%d file operations", total)
	for _, err := range []error{block.ErrNoSpace, block.ErrIO} {
		for at := 1; at <= total; at++ {
			for _, until := range []int{at, math.MaxInt} {
				l.restart()
				ops, first, last, fault = 0, at, until, err
				l.measure()
				if fault = nil; l.Err() != nil { // the meter outlives an instance
					meter := l.meter
					l.restart()
					l.meter = meter
				}
				if used, spaces := l.measure(); !reflect.DeepEqual(used, wantUsed) || !reflect.DeepEqual(spaces, wantSpaces) {
					t.Errorf("after %q in operations %d to %d: %v and %v, want %v and %v", err, at, until, used, spaces, wantUsed, wantSpaces)
				}
			}
		}
	}
}
