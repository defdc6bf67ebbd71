package index

import (
	"errors"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/device"
)

// writtenIndex returns an index without a file. Its extent 0 is present, and a write to it is running.
func writtenIndex() (*Index, *record) {
	g := block.Geometry{ExtentSize: block.MinExtentSize}
	d := device.New(nil, nil)
	d.Geometry = g
	x := newIndex(d, "image")
	x.running[0] = 1
	x.resize(g.GroupSize())
	group := x.makeGroup(0)
	group.live = new(records)
	for n := range group.live {
		group.live[n].Extent = block.ExtentIndex(n)
	}
	group.present.Store(1)
	r := x.record(0)
	r.Flags, r.Behind, r.Unflushed, r.busy = Present|Written, 1, 1, 1
	return x, r
}

func TestEachBrokenInvariantIsFound(t *testing.T) {
	if x, _ := writtenIndex(); x.CheckInvariants() != nil {
		t.Fatal(x.CheckInvariants())
	}
	capture := func(x *Index) *Capture {
		x.Captures.current = x.Captures.New(block.Clone{Size: x.Geometry.GroupSize(), ExtentGroups: []block.GroupIndex{0}}, nil)
		return x.Captures.current
	}
	for message, damage := range map[string]func(*Index, *record){
		"both present and kept":       func(x *Index, _ *record) { x.group(0).kept.Store(1) },
		"record of another extent":    func(_ *Index, r *record) { r.Extent = 1 },
		"without the flag":            func(_ *Index, r *record) { r.Flags = Written },
		"finished more accesses":      func(_ *Index, r *record) { r.amending = -1 },
		"written without dirty bits":  func(_ *Index, r *record) { r.Unflushed = 0 },
		"spare bits that are not set": func(_ *Index, r *record) { r.spare = 2 },
		"no commit will store":        func(_ *Index, r *record) { r.wanted = 2 },
		"pages that head.sum lacks":   func(_ *Index, r *record) { r.Paged = 1 },
		"the records count 1":         func(x *Index, _ *record) { x.running[0] = 0 },
		"the records count 0":         func(_ *Index, r *record) { r.busy = 0 },
		"have not finished":           func(x *Index, _ *record) { x.WriteCount.NoteSynced(2) },
		"evicted or not queued":       func(x *Index, r *record) { x.DirtyBits.queue = append(x.DirtyBits.queue, r) },
		"capture that has ended":      func(x *Index, _ *record) { capture(x).over = errors.New("ended") },
		"does not take it":            func(x *Index, _ *record) { capture(x).group(0).pending[1] = 1 },
		"does not announce":           func(x *Index, _ *record) { x.Coverage.summing.Store(true) },
		"a crash would make trusted":  func(x *Index, r *record) { x.Coverage.addUncertain(r, 0) },
	} {
		x, r := writtenIndex()
		damage(x, r)
		if err := x.CheckInvariants(); err == nil || !strings.Contains(err.Error(), message) {
			t.Errorf("want %q, got %v", message, err)
		}
	}
}
