package backup

import (
	"errors"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// full refuses every write, and passes other requests to h, unless that is nil.
func full(h hook) hook {
	return func(verb, key string, apply func()) error {
		if verb == "put" {
			return block.ErrNoSpace
		} else if h != nil {
			return h(verb, key, apply)
		}
		apply()
		return nil
	}
}

// dropMarkers leaves the group as a release without spare markers does.
func (g *rig) dropMarkers() {
	for _, key := range g.keys(markerRoot) {
		delete(g.objects, key)
	}
}

// The answer to the write of a start record is lost, a user deletes the backup, and the repeated
// write brings it back before the collection lists anything.
func TestCollectionSparesABackupWhoseStartWasRepeated(t *testing.T) {
	for name, wrap := range map[string]func(hook) hook{"with room": func(h hook) hook { return h }, "full": full} {
		t.Run(name, func(t *testing.T) {
			g := newRig(t, nil)
			listing, finished, deleted := make(chan struct{}), make(chan struct{}), make(chan error, 1)
			deleter := g.process(wrap(func(verb, key string, apply func()) error {
				if verb == "list" && key == groupOf("volume").data() {
					close(listing)
					<-finished
				}
				apply()
				return nil
			}))
			b, err := create(g.process(func(verb, key string, apply func()) error {
				if n, _ := parseKey(key); verb == "put" && n.record == startRecord {
					apply()
					go func() {
						_, err := deleter.Delete(t.Context(), n.id.String(), nil)
						deleted <- err
					}()
					<-listing
				}
				apply()
				return nil
			}), 0)
			close(finished)
			testkit.Check(t, <-deleted)
			testkit.Check(t, err)
			g.check(b.ID)
		})
	}
}

func TestConfirmationAsksForTheDeletedBackupToo(t *testing.T) {
	g := newRig(t, nil)
	id := testkit.Must(parseID(g.create(0).ID))
	c := collection{r: g.process(nil), group: id.group, deleted: id}
	expectError(t, c.confirm(t.Context(), nil, []candidate{{name: name{id: id}}}, nil), errAgain)
}

// A backup that starts after the census may share data with the garbage.
func TestConfirmationAsksForTheOwnersOfRoots(t *testing.T) {
	g := newRig(t, nil)
	id := testkit.Must(parseID(g.create(0).ID))
	gone := testkit.Must(parseID(g.create(2).ID))
	g.delete(gone.String())
	c := collection{group: id.group, r: g.process(func(verb, key string, apply func()) error {
		if verb == "list" && key == id.group.dir(rootPlace) {
			g.create(1)
		}
		apply()
		return nil
	})}
	garbage := candidate{object{key: gone.record(manifestRecord)}, name{id: gone, record: manifestRecord}}
	_, err := c.findGarbage(t.Context(), []candidate{garbage})
	expectError(t, err, errAgain)
}

// censusListings deletes a backup, and counts the listings of records before the first removal of
// data, without the one that finds the candidates.
func (g *rig) censusListings(id string, wrap func(hook) hook) int {
	g.t.Helper()
	n, sweeping := -1, false
	_, err := g.process(wrap(func(verb, key string, apply func()) error {
		sweeping = sweeping || verb == "remove" && strings.HasPrefix(key, dataRoot)
		if !sweeping && verb == "list" && strings.HasPrefix(key, recordRoot) {
			n++
		}
		apply()
		return nil
	})).Delete(g.t.Context(), id, nil)
	testkit.Check(g.t, err)
	return n
}

func TestFullTargetUsesAndKeepsTheSpareMarker(t *testing.T) {
	g := newRig(t, nil)
	ids := []string{g.create(0).ID, g.create(1).ID, g.create(2).ID, g.create(3).ID}
	spare := g.keys(markerRoot)
	g.delete(ids[0])
	for _, id := range []string{ids[3], ids[1], ids[2]} {
		if now := g.keys(markerRoot); len(now) != 2 || !slices.Equal(now, spare) {
			t.Fatalf("the markers are %v, and were %v", now, spare)
		}
		if n := g.censusListings(id, full); n != listings {
			t.Errorf("the census took %d listings", n)
		}
		g.check()
	}
	if len(g.leftovers()) > 0 {
		t.Errorf("objects remain: %v", g.keys(""))
	}
}

func TestCensusWithTheSpareMarkerNoticesANewBackup(t *testing.T) {
	g := newRig(t, nil)
	id := testkit.Must(parseID(g.create(0).ID))
	started := false
	c := collection{group: id.group, deleted: newID(id.group), r: g.process(full(func(verb, key string, apply func()) error {
		if verb == "list" && key == id.group.records() && !started {
			started = true
			g.create(1)
		}
		apply()
		return nil
	}))}
	_, err := c.census(t.Context())
	expectError(t, err, errAgain)
}

// The target fills up at each write of a backup in turn. A deletion must then still find a marker.
func TestBackupThatFillsTheTargetLeavesASpareMarker(t *testing.T) {
	original := newRig(t, nil)
	first, second := original.create(0), original.create(1)
	for room, filled := 0, true; filled; room++ {
		g, writes := original.fork(), atomic.Int64{}
		_, err := create(g.process(func(verb, key string, apply func()) error {
			if verb == "put" && writes.Add(1) > int64(room) {
				return block.ErrNoSpace
			}
			apply()
			return nil
		}), 2)
		filled = errors.Is(err, block.ErrNoSpace)
		if n := g.censusListings(first.ID, full); n != listings {
			t.Errorf("with room for %d writes, the census took %d listings", room, n)
		}
		g.check(second.ID)
	}
}

// The writer of such a marker may still repeat its write, and so undo a removal.
func TestMarkerWithoutAReceiptIsNoSpare(t *testing.T) {
	g := newRig(t, nil)
	first, second := g.create(0), g.create(3)
	g.dropMarkers()
	g.objects[groupOf("volume").markers()+strings.Repeat("a", 32)] = nil
	data := g.keys(dataRoot)
	_, err := g.process(full(nil)).Delete(t.Context(), first.ID, nil)
	expectError(t, err, block.ErrNoSpace)
	if left := g.keys(dataRoot); !slices.Equal(left, data) {
		t.Errorf("without a marker, the collection left only %v of %v", left, data)
	}
	g.delete(first.ID) // with room, the same command frees the data
	if left := g.keys(dataRoot); len(left) >= len(data) {
		t.Errorf("the repeated deletion left %v", left)
	}
	g.check(second.ID)
}

func TestDeletedManifestMakesRoomForAMarker(t *testing.T) {
	g := newRig(t, nil)
	first, second := g.create(0), g.create(3)
	g.dropMarkers()
	manifest := testkit.Must(parseID(first.ID)).record(manifestRecord)
	n := g.censusListings(first.ID, func(h hook) hook {
		return func(verb, key string, apply func()) error {
			if len(g.keys(manifest)) > 0 {
				return full(h)(verb, key, apply)
			}
			return h(verb, key, apply)
		}
	})
	if n != listings {
		t.Errorf("the census took %d listings", n)
	}
	g.check(second.ID)
}

// The target is full and has no spare marker, so the census tries to remove the deleted manifest.
func TestCensusThatCannotMakeRoom(t *testing.T) {
	for name, row := range map[string]struct {
		returned     bool   // a repeated write has brought the start record back
		fails        string // a verb, which fails unless the target is full
		want         error
		manifestLeft bool
	}{
		"the backup has returned": {returned: true, want: block.ErrNoSpace, manifestLeft: true},
		"the removal fails":       {fails: "remove", want: block.ErrPermission, manifestLeft: true},
		"the next marker fails":   {fails: "put", want: block.ErrPermission},
	} {
		g := newRig(t, nil)
		id := testkit.Must(parseID(g.create(0).ID))
		if g.dropMarkers(); !row.returned {
			delete(g.objects, id.record(startRecord))
		}
		manifestLeft := func() bool { return len(g.keys(id.record(manifestRecord))) > 0 }
		c := collection{group: id.group, deleted: id, r: g.process(func(verb, key string, apply func()) error {
			if verb == "put" && manifestLeft() {
				return block.ErrNoSpace
			} else if verb == row.fails {
				return block.ErrPermission
			}
			apply()
			return nil
		})}
		_, err := c.census(t.Context())
		if !errors.Is(err, row.want) || manifestLeft() != row.manifestLeft || strings.Contains(err.Error(), "free some space") != row.returned {
			t.Errorf("%s: got %v; the manifest is left: %t", name, err, manifestLeft())
		}
	}
}

func TestOnlyMarkersAreCleared(t *testing.T) {
	g := newRig(t, nil)
	other := groupOf("volume").markers() + "notes.txt"
	g.objects[other] = nil
	g.delete(g.create(0).ID)
	if left := g.keys(markerRoot); !slices.Equal(left, []string{other}) {
		t.Errorf("left %v", left)
	}
}
