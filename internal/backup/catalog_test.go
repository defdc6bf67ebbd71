package backup

import (
	"fmt"
	"reflect"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/backup/succession"
	"github.com/gabion-storage/gabion/internal/testkit"
)

func TestCatalogReadsOnlyNewBackups(t *testing.T) {
	g, catalog, reads := newRig(t, nil), Catalog{VolumeID: "volume"}, 0
	r := g.process(func(verb, _ string, apply func()) error {
		if apply(); verb == "get" {
			reads++
		}
		return nil
	})
	g.create(0)
	last := g.create(1)
	for n, wantReads := range map[int][]int{firstFormat: {3, 1}, patchFormat: {2, 1}}[formatOf(t)] {
		b := g.create(n + 2)
		reads = 0
		err := catalog.Refresh(t.Context(), r, nil)
		if list := After(catalog.OfVolume("volume"), last); err != nil || len(list) != 1 || list[0].ID != b.ID || reads != wantReads {
			t.Errorf("search %d found %v with %d reads: %v", n, list, reads, err)
		}
		last = b
	}
}

// createAs backs up the rig's first snapshot under another description.
func (g *rig) createAs(volume string, position uint64, second int64, change func(*Snapshot)) Backup {
	s := snapshotOf(0)
	s.VolumeID, s.SnapshotID, s.TakenAt = volume, fmt.Sprint(position, "-", second), time.Unix(second, 0).UTC()
	s.Position = succession.Position{Index: position}
	if change != nil {
		change(&s)
	}
	return testkit.Must(g.process(nil).Create(g.t.Context(), s, &sparseSource{history: history(), incomparable: true}, CreateOptions{}))
}

func TestBaseAndListingFollowPositions(t *testing.T) {
	g, previous := newRig(t, nil), ""
	for _, s := range []struct {
		position uint64
		second   int64
	}{{0, 10}, {0, 900}, {1, 20}, {2, 800}, {3, 30}, {4, 5}} {
		b := g.createAs("volume", s.position, s.second, nil)
		list := testkit.Must(g.process(nil).List(t.Context(), "volume"))
		if b.Base != previous || list[len(list)-1].ID != b.ID {
			t.Fatalf("%+v builds on %q, not %q, or is not listed last", s, b.Base, previous)
		}
		previous = b.ID
	}
}

// ofClaim gives a snapshot a claim in the namespace "shop", and a group of two unless that is empty.
func ofClaim(claim, group string) func(*Snapshot) {
	return func(s *Snapshot) {
		s.ClaimNamespace, s.ClaimName, s.CreatedAt = "shop", claim, time.Unix(1, 0).UTC()
		if group != "" {
			s.GroupID, s.GroupSize = group, 2
		}
	}
}

func TestCatalogHasTheHistoryOfAListing(t *testing.T) {
	g := newRig(t, nil)
	g.createAs("old", 1, 1, ofClaim("db", ""))
	g.createAs("old", 2, 2, nil) // its snapshot has outlived it
	g.createAs("old", 3, 3, func(s *Snapshot) { s.FormerClaim, s.CreatedAt = "shop/db", time.Unix(1, 0).UTC() })
	g.createAs("old", 4, 4, ofClaim("", "")) // undeleted under another name
	g.createAs("new", 5, 5, ofClaim("prime", ""))
	g.createAs("new", 6, 6, ofClaim("db", "whole"))
	g.createAs("log", 7, 6, ofClaim("log", "whole"))
	g.createAs("new", 8, 7, ofClaim("db", "partial"))
	g.createAs("other", 9, 8, ofClaim("other", ""))
	damaged := testkit.Must(parseID(g.createAs("other", 10, 9, ofClaim("other", "")).ID))
	g.dropSummary(damaged)
	r := g.process(nil)
	testkit.Check(t, r.store.put(t.Context(), damaged.record(manifestRecord), []byte("damaged")))

	var catalog Catalog
	testkit.Check(t, catalog.Refresh(t.Context(), r, nil))
	want, summary := History(testkit.Must(r.List(t.Context(), "")), "shop/db"), ""
	for _, b := range want {
		summary += fmt.Sprint(b.Position.Index, map[bool]string{true: "!"}[b.Unrelated || b.PartialGroup], " ")
	}
	if got := catalog.History("shop/db"); !reflect.DeepEqual(got, want) || summary != "0! 1 2 3 6 8! " {
		t.Errorf("the listing has %q:\n%+v\nand the catalog\n%+v", summary, want, got)
	}
}
