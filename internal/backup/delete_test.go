package backup

import (
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// Every request of a deletion fails once, and the later ones work. The deletion must report the
// failure, spare the other backups, and leave nothing that a repetition cannot free.
func TestDeleteWithEachRequestFailing(t *testing.T) {
	for name, c := range map[string]struct {
		batch int
		full  bool
	}{
		"one batch":       {batch: 1000},
		"several batches": {batch: 6},
		"a full target":   {batch: 1000, full: true},
	} {
		t.Run(name, func(t *testing.T) {
			g := newRig(t, nil)
			first, second := g.create(0), g.create(1)
			g.template.collectBatch = c.batch
			undisturbed := g.fork()
			undisturbed.delete(first.ID)
			undisturbed.check(second.ID)
			for n, failed := 0, "?"; failed != ""; n++ {
				g, requests := g.fork(), atomic.Int64{}
				failed = ""
				_, err := g.process(func(verb, key string, apply func()) error {
					if requests.Add(1) == int64(n+1) {
						failed = verb + " " + key
						return errInjected
					}
					if c.full && verb == "put" {
						return block.ErrNoSpace
					}
					apply()
					return nil
				}).Delete(t.Context(), first.ID, nil)
				if errors.Is(err, errInjected) != (failed != "") {
					t.Fatalf("request %d (%s) failed, and the deletion returned %v", n, failed, err)
				}
				if err != nil {
					g.delete(first.ID)
				}
				if got, want := g.content(), undisturbed.content(); !slices.Equal(got, want) {
					t.Fatalf("request %d (%s) failed, and %q are left, want %q", n, failed, got, want)
				}
			}
		})
	}
}

func (g *rig) content() []string { return slices.Concat(g.keys(dataRoot), g.keys(recordRoot)) }

// answering fails the requests of one kind for a key. With a nil error, they succeed without effect.
func answering(verb, key string, err error) hook {
	return func(v, k string, apply func()) error {
		if v == verb && k == key {
			return err
		}
		apply()
		return nil
	}
}

func listsNothing(verb, _ string, apply func()) error {
	if verb != "page" {
		apply()
	}
	return nil
}

func TestDeleteAndCollectSpareALiveBackup(t *testing.T) {
	g := newRig(t, nil)
	id := g.create(0).ID
	parsed := testkit.Must(parseID(id))
	foreign := parsed.group.data() + "notes.txt"
	g.objects[foreign] = []byte("not ours")
	for name, c := range map[string]struct {
		call func(*Repository, context.Context, string, func(Freed)) (Freed, error)
		id   string
		hook hook
		want error
	}{
		"the target ignores the removal": {(*Repository).Delete, id, answering("remove", parsed.record(startRecord), nil), block.ErrUnavailable},
		"its absence was false":          {(*Repository).Collect, id, nil, block.ErrUnavailable},
		"the target denies its start":    {(*Repository).Collect, id, answering("get", parsed.record(startRecord), nil), block.ErrUnavailable},
		"the listings lack it":           {(*Repository).Collect, id, listsNothing, block.ErrUnavailable},
		"the listing fails":              {(*Repository).Collect, newID(parsed.group).String(), answering("list", parsed.group.data(), errInjected), errInjected},
		"its manifest is unreadable":     {(*Repository).Collect, id, answering("get", parsed.record(manifestRecord), errInjected), errInjected},
		"its records cannot be listed":   {(*Repository).Collect, id, answering("list", parsed.group.records(), errInjected), errInjected},
		"its start is unreadable":        {(*Repository).Collect, id, answering("get", parsed.record(startRecord), errInjected), errInjected},
		"another backup is gone":         {(*Repository).Collect, newID(parsed.group).String(), nil, nil},
		"the id is invalid":              {(*Repository).Collect, "nonsense", nil, block.ErrInvalid},
	} {
		after := g.fork()
		if _, err := c.call(after.process(c.hook), t.Context(), c.id, nil); !errors.Is(err, c.want) || !slices.Equal(after.content(), g.content()) {
			t.Errorf("%s: got %v, want %v; %q are left", name, err, c.want, after.content())
		}
	}
}

func TestDeleteRemovesTheLinksOfItsBackup(t *testing.T) {
	g := newRig(t, nil)
	first := g.create(0)
	links := len(g.keys(lookupRoot))
	g.create(1)
	if g.delete(first.ID); links == 0 || len(g.keys(lookupRoot)) != links {
		t.Errorf("one backup had %d links, and now %q are left", links, g.keys(lookupRoot))
	}
}

// A backup's objects are candidates if it starts after the collection's first listing.
func TestCollectionSparesTheObjectsOfABackupInTheCensus(t *testing.T) {
	g := newRig(t, nil)
	id := testkit.Must(parseID(g.create(0).ID))
	k := testkit.Must(g.process(nil).load(t.Context(), id))
	own := []candidate{{object{key: id.record(manifestRecord)}, name{id: id, record: manifestRecord}}}
	if garbage := newMarking(g.process(nil), id.group, []known{k}, own, nil).garbage(own); len(garbage) > 0 {
		t.Errorf("%v is garbage", garbage)
	}
}

// A process that has lost the race for a manifest leaves its root, whose objects may be gone.
func TestCollectionMeetsTheRootOfAnotherProcess(t *testing.T) {
	g := newRig(t, nil)
	first, second := g.create(0), g.create(1)
	id := testkit.Must(parseID(second.ID))
	rival := *testkit.Must(g.process(nil).load(t.Context(), id)).Root
	rival.hash[0]++
	key, undisturbed := id.group.key(rootPlace, rival), g.fork()
	undisturbed.delete(first.ID)
	g.objects[key] = []byte("damaged")

	_, err := g.fork().process(answering("get", key, errInjected)).Delete(t.Context(), first.ID, nil)
	expectError(t, err, errInjected)
	g.delete(first.ID)
	if delete(g.objects, key); !slices.Equal(g.content(), undisturbed.content()) {
		t.Errorf("%q are left, want %q", g.content(), undisturbed.content())
	}
}
