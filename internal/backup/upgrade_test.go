package backup

import (
	"errors"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// reopen makes the rig's later processes read the configuration again.
func (g *rig) reopen(secret []byte) *Repository {
	r := testkit.Must(open(g.t.Context(), memoryStore{memory: g.memory}, secret, ""))
	g.template.config, g.template.id, g.template.format, g.template.linked = r.config, r.id, r.format, r.linked
	g.template.copyKey = r.copyKey
	return g.process(nil)
}

func newFirstRig(t *testing.T, secret []byte) *rig { return newRigOf(t, secret, firstFormat) }

func TestUpgradeMovesNoData(t *testing.T) {
	secret := []byte(testSecret)
	g := newFirstRig(t, secret)
	first, id := g.create(0), g.template.ID()
	if second := g.create(1); second.Format != firstFormat || len(g.keys(lookupRoot)) > 0 {
		t.Fatalf("before the upgrade, there are %+v and %v", second, g.keys(""))
	}
	everyRequest(g, kill, func(g *rig, h hook) {
		_, _ = g.process(func(verb, key string, apply func()) error {
			if strings.HasPrefix(key, dataRoot) {
				t.Errorf("the upgrade requests %s %s", verb, key)
			}
			return h(verb, key, apply)
		}).Upgrade(t.Context(), nil)
		if found := testkit.Must(g.reopen(secret).Search(t.Context(), "payroll")); len(found) != 2 {
			t.Fatalf("an interrupted upgrade leaves %+v", found)
		}
		testkit.Must(g.process(nil).Upgrade(t.Context(), nil))
		r := g.reopen(secret)
		copied := g.objects[g.keys("config-copies/")[0]]
		if !r.linked || r.ID() != id || !slices.Equal(copied, r.config) || len(testkit.Must(r.Search(t.Context(), "payroll"))) != 2 {
			t.Fatalf("the upgraded repository %s, formerly %s, has %v", r.ID(), id, g.keys(""))
		}
		next := g.create(3)
		if next.Format != newestFormat || next.Read != 2*blockSize+2*chunkSize {
			t.Fatalf("the next backup is %+v", next)
		}
		g.check(first.ID, next.ID)
		g.deleteAll()
	})
}

func TestBackupThatOverlapsAnUpgradeIsFound(t *testing.T) {
	g := newFirstRig(t, nil)
	everyRequest(g, freeze(func(g *rig) { testkit.Must(g.process(nil).Upgrade(t.Context(), nil)) }), func(g *rig, h hook) {
		_, err := create(g.process(h), 0)
		r := g.reopen(nil)
		if errors.Is(err, block.ErrPrecondition) {
			_, err = create(r, 0)
		}
		testkit.Check(t, err)
		if found := testkit.Must(r.Search(t.Context(), "payroll")); len(found) != 1 || found[0].State != Finished {
			t.Fatalf("found %+v", found)
		}
	})
}

// A release refuses to delete a record of a newer format, so that must cover every patched index.
func TestRestoredConfigurationKeepsTheFormatOfAChain(t *testing.T) {
	g := newRig(t, nil)
	g.create(0)
	g.objects[configKey] = []byte(`{"format":1}`)
	g.reopen(nil)
	if b := g.create(1); b.Format != newestFormat {
		t.Errorf("got %+v", b)
	}
}

func TestSearchHasTheHistoryOfAListing(t *testing.T) {
	for _, upgraded := range []bool{false, true} {
		g := newRig(t, nil)
		if upgraded {
			g = newFirstRig(t, nil)
		}
		of := func(claim, group string) func(*Snapshot) {
			return func(s *Snapshot) {
				ofClaim(claim, group)(s)
				s.VolumeName = "pvc-" + s.VolumeID
			}
		}
		g.createAs("old", 1, 1, func(s *Snapshot) { s.FormerClaim = "shop/db" })
		g.createAs("new", 2, 2, of("prime", ""))
		g.createAs("new", 3, 3, of("db", "whole"))
		g.createAs("log", 4, 3, of("log", "whole"))
		g.createAs("new", 5, 4, of("db", "partial"))
		g.createAs("other", 6, 5, of("other", ""))
		damaged := testkit.Must(parseID(g.createAs("gone", 7, 6, of("db", "")).ID))
		flip(g.memory, damaged.record(manifestRecord))
		g.dropSummary(damaged)
		testkit.Must(g.process(nil).Upgrade(t.Context(), nil))
		r := g.reopen(nil)
		found, all := testkit.Must(r.Search(t.Context(), "shop/db")), testkit.Must(r.List(t.Context(), ""))
		if got, want := History(found, "shop/db"), History(all, "shop/db"); !reflect.DeepEqual(got, want) || len(found) != len(all)-1 {
			t.Errorf("the search finds %d of %d backups:\n%+v\nwant\n%+v", len(found), len(all), got, want)
		}
		for _, name := range []string{"other", "pvc-other", "shop/other"} {
			if !slices.ContainsFunc(testkit.Must(r.Search(t.Context(), name)), func(b Backup) bool { return b.VolumeID == "other" }) {
				t.Errorf("%s is not found", name)
			}
		}
	}
}

func TestSummaryHidesNoChange(t *testing.T) {
	g := newRig(t, nil)
	first, second := testkit.Must(parseID(g.create(0).ID)), g.create(1)
	g.create(2)
	want := g.list()
	damaged := g.fork()
	if flip(damaged.memory, first.group.summary()); !reflect.DeepEqual(damaged.list(), want) {
		t.Errorf("with a damaged summary, the list is %+v", damaged.list())
	}
	g.objects[first.record(manifestRecord)] = g.template.codec.seal(first.record(manifestRecord), []byte(`{"format":3}`))
	delete(g.objects, testkit.Must(parseID(second.ID)).record(startRecord))
	if got := g.list(); len(got) != 2 || got[0].State != Unreadable || got[1].ID != want[2].ID {
		t.Errorf("the list is %+v", got)
	}
}

func TestMissingLinksHideNoBackup(t *testing.T) {
	g := newRig(t, nil)
	id := testkit.Must(parseID(g.create(0).ID))
	links := g.keys(lookupRoot)
	_, _ = g.process(answering("get", id.record(startRecord), nil)).Collect(t.Context(), id.String(), nil)
	if !slices.Equal(g.keys(lookupRoot), links) {
		t.Fatal("a false absence of the start record has cost the links")
	}
	delete(g.objects, links[0]) // as in a partial copy
	if found := testkit.Must(g.process(nil).Search(t.Context(), "payroll")); len(found) != 1 {
		t.Errorf("found %+v", found)
	}
	if testkit.Must(g.process(nil).Upgrade(t.Context(), nil)); !slices.Equal(g.keys(lookupRoot), links) {
		t.Errorf("the upgrade leaves the links %v", g.keys(lookupRoot))
	}
}
