package replica

import (
	"errors"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

func twoSiblings(t *testing.T) (first, second *Replica) {
	n := newNode(t, "/a")
	s, other := n.open(), volume()
	other.ID = block.VolumeID{UUID: block.UUID{0xcc}}
	return n.sealed(s, volume(), 2), n.sealed(s, other, 2)
}

func TestCompareRefusesStaleReplicas(t *testing.T) {
	first, second := twoSiblings(t)
	for name, q := range map[string]block.Comparison{
		"replaced primary":      {Generation: 1},
		"before the admission":  {Generation: 2, Admitted: 3},
		"before the last stamp": {Generation: 2, Stamp: 1},
	} {
		for _, q.Kind = range []block.ComparisonKind{block.AddDifferences, block.AdoptRest} {
			q.Length, q.Sibling = block.FillBlock, second.desc.ID
			if err := first.Compare(t.Context(), q, make([]block.BlockSet, 1)); !errors.Is(err, block.ErrStale) {
				t.Errorf("%s, kind %d: %v", name, q.Kind, err)
			}
		}
	}
}

func TestNoteEndsWhenItsGroupArrivesAgain(t *testing.T) {
	author, heir := twoSiblings(t)
	leave := block.Comparison{Kind: block.LeaveNote, Generation: 2, Length: block.FillBlock, Sibling: heir.desc.ID}
	read := block.Comparison{Kind: block.AddNoted, Generation: 2, Length: block.FillBlock, Sibling: author.desc.ID}
	got := make([]block.BlockSet, 1)
	err := errors.Join(
		author.Compare(t.Context(), leave, []block.BlockSet{{1}}), heir.Compare(t.Context(), read, got),
		author.Arrive(t.Context(), 2, []block.GroupIndex{0}),
	)
	if err != nil || got[0].Empty() {
		t.Fatalf("read %v: %v", got, err)
	}
	if err := heir.Compare(t.Context(), read, got); !errors.Is(err, block.ErrNotFound) {
		t.Errorf("after the arrival: %v", err)
	}
}

func TestNotesAreBounded(t *testing.T) {
	var b notebook
	author, heir := key{}, key{volume: volume().ID}
	blocks := make([]block.BlockSet, 1)
	for n := range int64(3) {
		if n == 2 {
			b.sets = maxNotedSets
		}
		b.leave(author, block.Comparison{Offset: n, Sibling: heir.volume}, blocks, time.Duration(n))
	}
	has := func(off int64, now time.Duration) bool {
		return b.read(heir, block.Comparison{Offset: off}, blocks, now) == nil
	}
	if has(0, 2) || !has(1, 2) || !has(2, 2) || has(2, 2+noteLifetime) {
		t.Errorf("want the two newer notes until they expire: %v", b.notes)
	}
	b.leave(heir, block.Comparison{Offset: 2}, blocks, time.Hour)
	if b.read(author, block.Comparison{Offset: 2, Sibling: heir.volume}, blocks, 2+noteLifetime) == nil {
		t.Error("an heir has extended the life of a note")
	}
}
