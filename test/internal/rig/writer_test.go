package rig

import (
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/checker"
)

func TestScatterPicksABlockFromEachPart(t *testing.T) {
	const from = 1 << 20
	for size, parts := range map[int64]int64{2 << 40: 1024, 3 * BlockSize: 3} {
		offsets := slices.Sorted(slices.Values(Scatter(from, from+size, 1024)))
		if int64(len(offsets)) != parts {
			t.Fatalf("%d bytes: got %d offsets, want %d", size, len(offsets), parts)
		}
		for i, off := range offsets {
			if off%BlockSize != 0 || (off-from)/(size/parts) != int64(i) {
				t.Fatalf("%d bytes: offset %d is no block of part %d", size, off, i)
			}
		}
	}
}

func TestWriterSurvivesARestart(t *testing.T) {
	const depth, blocks = 4, 16
	c := Start(t, Spec{Servers: 1})
	s := c.Servers[0]
	u, err := s.Volume(t.Context(), "v", "2TiB")
	testkit.Check(t, err)
	w := StartWriter(t, c.Follow(t, u), Load{Offsets: Scatter(0, 2<<40, blocks), Depth: depth, ReadBack: true})
	w.Await(t, 2*blocks)
	s.Kill()
	testkit.Eventually(t, timeout, "all workers wait", func() bool { return w.started.Load() == w.Progress().Writes+depth })
	const outage = time.Second
	time.Sleep(outage) // the pause to measure
	testkit.Check(t, s.Start(t.Context()))
	w.Await(t, 2*blocks)
	testkit.Check(t, w.Verify())
	if pause := w.Stop(t).LongestPause; pause < outage {
		t.Errorf("the longest pause is %v, but the server was down for %v", pause, outage)
	}
}

func TestWriterKeepsItsPaceAndFindsALostWrite(t *testing.T) {
	const rate = 50
	s := Start(t, Spec{Servers: 1}).Servers[0]
	u, err := s.Volume(t.Context(), "v", "4MiB")
	testkit.Check(t, err)
	conn, old, began := Dial(t, s, u), make([]byte, BlockSize), time.Now()
	w := StartWriter(t, conn, Load{Offsets: []int64{0}, Rate: rate})
	w.Await(t, 1)
	testkit.Must(conn.ReadAt(old, 0))
	w.Await(t, 20)
	n := w.Stop(t).Writes
	if took := time.Since(began); float64(n) > rate*took.Seconds() {
		t.Errorf("%d writes in %v exceed %d a second", n, took, rate)
	}
	if last := w.log.Allowed(0); !slices.Equal(last, []uint64{uint64(n)}) {
		t.Errorf("the writer reports %d writes, but the block holds write %v", n, last)
	}
	testkit.Must(conn.WriteAt(old, 0))
	if err := w.Verify(); !errors.As(err, new(*checker.Violation)) {
		t.Errorf("verifying a stale block: %v, want a violation", err)
	}
}
