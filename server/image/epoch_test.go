package image

import (
	"bytes"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

func TestDiskFollowsOnlyLaterEpochs(t *testing.T) {
	m := labFS(t)
	epoch := func(number uint64, id byte) block.MetadataEpoch {
		return block.MetadataEpoch{Number: number, ID: block.UUID{id}}
	}
	var current block.MetadataEpoch
	for _, step := range []struct {
		server block.MetadataEpoch
		opens  bool
	}{
		{epoch(0, 0), true}, {epoch(2, 1), true}, {epoch(2, 1), true},
		{epoch(0, 0), false}, {epoch(1, 2), false}, {epoch(2, 3), false},
		{epoch(3, 4), true}, {epoch(2, 1), false},
	} {
		c := labConfig()
		c.Epoch = step.server
		d, err := Open(m, c)
		if step.opens {
			testkit.Check(t, err)
			if current = step.server; bytes.Contains(d.raw, []byte("epoch")) == current.IsZero() {
				t.Errorf("gabion.json in epoch %v: %s", current, d.raw)
			}
			testkit.Check(t, d.Close())
		} else {
			want(t, err, block.ErrPrecondition)
		}
		if id, err := Probe(m, c.Path); err != nil || id.Epoch != current {
			t.Fatalf("after a server of epoch %v, the disk has %v (%v), want %v", step.server, id.Epoch, err, current)
		}
	}
}
