package image

import (
	"os"
	"regexp"
	"runtime"
	"strconv"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

func liveHeap() float64 {
	runtime.GC()
	runtime.GC() // the second one empties the pools
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return float64(m.HeapAlloc)
}

// A write to each GiB keeps all of an image's records and zones in memory.
func TestMemoryPerTBIsAsDocumented(t *testing.T) {
	manual := testkit.Must(os.ReadFile("../../docs/install/machines.md"))
	row := regexp.MustCompile(`\| Each TB [^|]*\| (\d+) MiB`).FindSubmatch(manual)
	if row == nil {
		t.Fatal("the manual gives no memory per TB")
	}
	d := newMissLab(t, 2*missCached).disk // its cache stays small
	heapOf := func(id block.VolumeID, size int64) float64 {
		before, i := liveHeap(), summedImage(t, d, id, size)
		for at := int64(0); at < i.Size(); at += 1 << 30 {
			testkit.Check(t, do(i, put(1, at, blocksOf("a"))))
		}
		return liveHeap() - before
	}
	const small, large = 64 << 30, 640 << 30
	base := heapOf(volB, small)
	perTB := (heapOf(volC, large) - base) / (large - small) * 1e12 / (1 << 20)
	t.Logf("%.1f MiB of live heap per TB", perTB)
	// The garbage collector lets the heap double.
	if documented := testkit.Must(strconv.ParseFloat(string(row[1]), 64)); 2*perTB > documented {
		t.Errorf("twice that exceeds the manual's %v MiB", documented)
	}
}
