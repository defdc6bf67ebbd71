package replica

import (
	"errors"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
)

func TestFillIsFenced(t *testing.T) {
	n := newNode(t, "/a")
	s := n.open()
	old := n.sealed(s, volume(), 4)
	n.replicaOf(s, old, 5, 0)
	f := &block.Fill{Generation: 4, Length: block.FillBlock}
	_, fillErr := old.Fill(f)
	_, offerErr := old.Offer(f, 0, []uint64{0})
	_, holeErr := old.IsHole(4, 0, block.FillBlock)
	for name, err := range map[string]error{"Fill": fillErr, "Offer": offerErr, "IsHole": holeErr} {
		if !errors.Is(err, block.ErrStale) {
			t.Errorf("%s by a replaced primary: %v", name, err)
		}
	}
}

func TestFillSharesWithRelativesThatOnlyThePrimaryKnows(t *testing.T) {
	n := newNode(t, "/a")
	s := n.open()
	other := volume()
	other.ID = block.VolumeID{UUID: block.UUID{0xcc}}
	first, second := n.sealed(s, volume(), 1), n.sealed(s, other, 1)
	f := &block.Fill{Generation: 1, Length: block.FillBlock, Data: make([]byte, block.FillBlock)}
	f.Data[0] = 1
	_, err := first.Fill(f)
	n.must(err)
	second.SuggestRelatives([]block.VolumeID{first.desc.ID})
	if written, err := second.Fill(f); err != nil || !written.Empty() {
		t.Errorf("%d bytes were written: %v", written.Bytes(), err)
	}
}
