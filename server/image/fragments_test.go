package image

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

func TestLongTrimCountsAsProgress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const steps = 3
		var d *Disk
		excused := 0
		d = openDisk(t, vfstest.Inject(labFS(t), func(op vfstest.Op) error {
			if op.Kind == "punch" {
				if time.Sleep(longOperation); d.Congested() {
					excused++
				}
			}
			return nil
		}))
		i := newImage(t, d, volA, steps*stepBytes)
		testkit.Check(t, i.Birth(1, allRuns(i)))
		for n := range int64(steps) {
			testkit.Check(t, do(i, put(1, n*stepBytes, fill(1, grain))))
		}
		if testkit.Check(t, do(i, erase(block.OpTrim, false, 0, i.Size()))); excused != steps-1 {
			t.Errorf("%d steps were excused, want all but the first", excused)
		}
	})
}
