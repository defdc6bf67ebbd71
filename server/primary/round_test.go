package primary

import (
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/round"
)

func (c *client) writeIn(in *round.Round, value byte) {
	c.d.(*device).SubmitIn(in, []*block.Request{{Op: block.OpWrite, Length: 4096, Data: block4k(value), Stream: c.s}})
}

func TestRoundSubmitsAtItsEnd(t *testing.T) {
	r := newRig(t, nil)
	c := r.open("")
	c.must(c.write(0, block4k(1)))
	r.disk.set(func() { r.disk.posts, r.disk.slow = true, true })
	var in round.Round
	var before, after bool
	c.writeIn(&in, 2)
	r.disk.set(func() { before = r.disk.submitted })
	in.End()
	c.must(c.wait().Err)
	if r.disk.set(func() { after = r.disk.submitted }); before || !after {
		t.Errorf("submitted before the end: %v; after it: %v", before, after)
	}
}

func TestRoundNeverWaitsForADisk(t *testing.T) {
	for _, call := range []string{"", "Reserve"} {
		r := newRig(t, nil)
		c := r.open("")
		c.must(c.write(0, block4k(1)))
		gate := make(chan struct{})
		r.disk.set(func() { r.disk.gate, r.disk.frozen, r.disk.gated = gate, gate, call })
		var in round.Round
		c.writeIn(&in, 2)
		in.End()
		close(gate)
		c.must(c.wait().Err)
		r.disk.set(func() {
			if r.disk.data[0] != 2 {
				t.Errorf("held in %q: the write is missing", call)
			}
		})
	}
}
