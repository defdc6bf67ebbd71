package backup

import (
	"fmt"
	"maps"
	"net/http"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

func idOf(b Backup) backupID { return testkit.Must(parseID(b.ID)) }

// recorded returns the content of each backup's suspect record, the oldest backup first.
func (g *rig) recorded() (all []string) {
	for _, b := range g.list() {
		all = append(all, strings.Join(testkit.Must(g.process(nil).recordedDamage(g.t.Context(), idOf(b))).keys(), " "))
	}
	return all
}

// checkGood restores every backup that counts as good.
func (g *rig) checkGood(history []sparse) {
	g.t.Helper()
	for _, b := range g.list() {
		if b.Good() {
			expectContent(g.t, g.process(nil), b.ID, history[b.TakenAt.Unix()])
		}
	}
}

func (g *rig) verifyFails(b Backup) {
	g.t.Helper()
	_, err := g.process(nil).Verify(g.t.Context(), b.ID, nil)
	expectError(g.t, err, block.ErrCorrupt)
}

// indexKey returns the key of a backup's root, or of the index of one of its shards.
func (g *rig) indexKey(b Backup, p place) string {
	r := g.process(nil)
	k := testkit.Must(r.load(g.t.Context(), idOf(b)))
	if p == rootPlace {
		return k.id.group.key(p, *k.Root)
	}
	return k.id.group.key(p, testkit.Must(r.readRoot(g.t.Context(), k.id.group, *k.Root, k.Size))[uint32(p)].ref)
}

func TestEveryFinderRecordsDamageAlike(t *testing.T) {
	g, ctx := newRig(t, nil), t.Context()
	g.create(0)
	b := g.create(1)
	g.create(2)
	key := g.chunkKey("c") // the third backup has dropped it
	delete(g.objects, key)
	for name, find := range map[string]func(r *Repository) error{
		"Restore": func(r *Repository) error { return r.Restore(ctx, b.ID, sparse{}.sink(), RestoreOptions{}) },
		"an incomplete Restore": func(r *Repository) error {
			return r.Restore(ctx, b.ID, sparse{}.sink(), RestoreOptions{AllowIncomplete: true})
		},
		"Update":       func(r *Repository) error { return r.Update(ctx, b.ID, mirrorOf(2), UpdateOptions{}) },
		"Verify":       func(r *Repository) error { _, err := r.Verify(ctx, b.ID, nil); return err },
		"Check":        func(r *Repository) error { _, err := r.Check(ctx, b.ID, 0); return err },
		"CheckPresent": func(r *Repository) error { return r.CheckPresent(ctx, b.ID, nil) },
		"FinishScrub":  func(r *Repository) error { return r.FinishScrub(ctx, b.ID, nil) },
	} {
		t.Log(name)
		g := g.fork()
		expectError(t, find(g.process(full(nil))), block.ErrCorrupt) // also if nothing can be recorded
		expectError(t, find(g.process(nil)), block.ErrCorrupt)
		if got := g.recorded(); !slices.Equal(got, []string{key, key, ""}) {
			t.Errorf("the records are %q", got)
		}
		g.objects[key] = make([]byte, 100) // a listing no longer shows the damage
		_, err := g.process(nil).Check(ctx, b.ID, 0)
		expectError(t, err, block.ErrCorrupt)
	}
}

// One damaged index is of a shard with changes, and one of a shard without.
func TestKilledHealingResumes(t *testing.T) {
	t.Parallel()
	history := []sparse{
		{0: "a", 1: "b", 1024: "c", 1025: "d", 2048: "e", 2049: "f"},
		{0: "a", 1: "b", 1024: "c", 1025: "d", 2048: "E", 2049: "f"},
		{0: "A", 1: "b", 1024: "c", 1025: "d", 2048: "E", 2049: "f"},
	}
	create := func(r *Repository, n int) (Backup, error) {
		return r.Create(t.Context(), snapshotOf(n), &sparseSource{history: history, n: n}, CreateOptions{})
	}
	g := newRig(t, nil)
	first, base := testkit.Must(create(g.process(nil), 0)), testkit.Must(create(g.process(nil), 1))
	g.delete(first.ID)
	for _, key := range []string{g.indexKey(base, 0), g.indexKey(base, 1), g.chunkKey("E"), g.chunkKey("f")} {
		flip(g.memory, key)
	}
	g.verifyFails(base)
	everyRequest(g, kill, func(g *rig, h hook) {
		_, _ = create(g.process(h), 2)
		g.checkGood(history)
		_, _ = g.process(nil).Delete(t.Context(), base.ID, nil) // it may report the damaged indexes
		expectContent(t, g.process(nil), testkit.Must(create(g.process(nil), 2)).ID, history[2])
	})
}

func TestRunningBackupNoticesRecordedDamage(t *testing.T) {
	t.Parallel()
	g := newRig(t, nil)
	first, base := g.create(0), g.create(1)
	flip(g.memory, g.chunkKey("a"))
	for _, others := range []func(g *rig){
		func(g *rig) { g.verifyFails(first) },
		func(g *rig) { g.verifyFails(base); g.delete(base.ID) },
		func(g *rig) { g.delete(base.ID); g.verifyFails(first) },
	} {
		var found bool
		everyRequest(g, freeze(func(g *rig) { others(g); found = true }), func(g *rig, h hook) {
			found = false
			if testkit.Must(create(g.process(h), 2)); found {
				g.checkGood(history())
			}
		})
	}
	everyRequest(g, freeze(func(g *rig) { g.create(2) }), func(g *rig, h hook) {
		_, _ = g.process(h).Verify(t.Context(), first.ID, nil)
		g.checkGood(history())
	})
}

func TestRepeatedCreateNoticesWhatAKilledOneMissed(t *testing.T) {
	g := newRig(t, nil)
	base := g.create(0)
	flip(g.memory, g.chunkKey("a"))
	_, err := create(g.process(func(verb, key string, apply func()) error {
		if verb == "put" && strings.HasSuffix(key, manifestRecord) {
			g.verifyFails(base)
			return kill(g, apply)
		}
		apply()
		return nil
	}), 1)
	expectError(t, err, errInjected)
	expectContent(t, g.process(nil), g.create(1).ID, history()[1])
}

// The late process has not seen the damage, so its index needs an object that the other's does not.
func TestLateProcessKeepsAHealedManifest(t *testing.T) {
	g := newRig(t, nil)
	base, once := g.create(0), true
	b := testkit.Must(create(g.process(func(verb, key string, apply func()) error {
		if verb == "put" && strings.Contains(key, "/root/") && once {
			once = false
			delete(g.objects, g.chunkKey("a"))
			g.create(1)
			g.delete(base.ID)
		}
		apply()
		return nil
	}), 1))
	g.check(b.ID)
}

func TestDeletionDuringARecordingMarksNothing(t *testing.T) {
	g := newRig(t, nil)
	first, second := g.create(0), g.create(2)
	delete(g.objects, g.chunkKey("c"))
	root, once := g.indexKey(second, rootPlace), true
	_, _ = g.process(func(_, key string, apply func()) error {
		if key == root && once {
			once = false
			g.delete(second.ID)
		}
		apply()
		return nil
	}).Verify(t.Context(), first.ID, nil)
	if left := g.keys(idOf(second).record("")); once || len(left) > 0 {
		t.Errorf("the deleted backup has %v", left)
	}
}

func TestBaseAfterDamage(t *testing.T) {
	g := newRig(t, nil)
	first, second := g.create(0), g.create(1)
	record := idOf(second).record(suspectRecord)
	for name, c := range map[string]struct {
		damage func(g *rig)
		base   string
	}{
		"a damaged root":             {func(g *rig) { flip(g.memory, g.indexKey(second, rootPlace)) }, first.ID},
		"a record of release 0.5.0":  {func(g *rig) { g.objects[record] = g.template.codec.seal(record, nil) }, ""},
		"a damaged suspect record":   {func(g *rig) { g.objects[record] = []byte("rot") }, ""},
		"a damaged start record":     {func(g *rig) { flip(g.memory, idOf(second).record(startRecord)); g.verifyFails(second) }, second.ID},
		"a damaged record of scrubs": {func(g *rig) { flip(g.memory, idOf(second).record(scrubRecord)) }, second.ID},
	} {
		g := g.fork()
		c.damage(g)
		if b := g.create(2); b.Base != c.base {
			t.Errorf("after %s, the base is %q", name, b.Base)
		}
		g.checkGood(history())
	}
}

// Release 0.5.0 gives a backup the chain of its base.
func TestBackupHealsASharedChain(t *testing.T) {
	g, ctx := newRig(t, nil), t.Context()
	r, first, second := g.process(nil), g.create(0), g.create(1)
	k := testkit.Must(r.load(ctx, idOf(second)))
	k.Chain = first.ID
	testkit.Must(r.writeRecord(ctx, k.id, manifestRecord, k.record))
	g.delete(first.ID)
	flip(g.memory, g.chunkKey("a"))
	g.verifyFails(second)
	if b := g.create(2); b.Base != second.ID || !g.list()[0].Suspect || len(g.list()) != 2 {
		t.Errorf("the backups are %+v", g.list())
	}
	g.checkGood(history())
}

func TestTooMuchDamageMakesAFullBackup(t *testing.T) {
	g, keys := newRig(t, nil), make([]string, maxDamaged)
	id := idOf(g.create(0))
	for i := range keys {
		keys[i] = id.group.key(0, ref{hash: g.template.codec.digest(fmt.Append(nil, i))})
	}
	testkit.Check(t, g.process(nil).markSuspect(t.Context(), id, keys...))
	if got := testkit.Must(g.process(nil).recordedDamage(t.Context(), id)); len(got) != maxDamaged {
		t.Fatalf("the record has %d keys", len(got))
	}
	delete(g.objects, g.chunkKey("a"))
	if b := g.create(1); b.Base != "" {
		t.Errorf("the backup builds on %s", b.Base)
	}
	g.checkGood(history())
}

func TestIndexOnABadSectorIsNotInherited(t *testing.T) {
	g := newRig(t, nil)
	base := g.create(0)
	for _, p := range []place{rootPlace, 0, 1} { // only shard 0 changes
		bad := g.indexKey(base, p)
		r := g.fork().process(answering("get", bad, failedWith(syscall.EIO)))
		expectContent(t, r, testkit.Must(create(r, 1)).ID, history()[1])
	}
}

func TestArchivedObjectIsNotInherited(t *testing.T) {
	for _, class := range []string{"GLACIER", "DEEP_ARCHIVE"} {
		g := newRig(t, nil)
		g.create(0)
		r, b := g.throughS3()
		b.classes = map[string]string{g.chunkKey("c"): class}
		b.intercept = func(w http.ResponseWriter, r *http.Request) bool {
			archived := b.classes[strings.TrimPrefix(r.URL.Path, "/bucket/")] != ""
			if archived {
				s3Error(w, http.StatusForbidden, "InvalidObjectState")
			}
			return archived
		}
		expectContent(t, r, testkit.Must(create(r, 1)).ID, history()[1])
		if got, want := g.recorded(), append(slices.Collect(maps.Keys(b.classes)), ""); !slices.Equal(got, want) {
			t.Errorf("the records are %q", got)
		}
	}
}

func TestUnreadableFileIsNotInherited(t *testing.T) {
	replace := func(create func(string) error) func(string) error {
		return func(name string) error {
			testkit.Check(t, os.Remove(name))
			return create(name)
		}
	}
	for kind, spoil := range map[string]func(name string) error{
		"empty":        func(name string) error { return os.Truncate(name, 0) },
		"a stub":       func(name string) error { return os.Truncate(name, 20) },
		"a directory":  replace(func(name string) error { return os.Mkdir(name, 0o700) }),
		"a link loop":  replace(func(name string) error { return os.Symlink(name, name) }),
		"without mode": replace(func(name string) error { return os.WriteFile(name, make([]byte, 100), 0) }), // root can read it
	} {
		r := testkit.Must(OpenOrCreate(t.Context(), Target{URL: t.TempDir()}))
		base := testkit.Must(create(r, 0))
		k := testkit.Must(r.load(t.Context(), idOf(base)))
		x := testkit.Must(r.readShard(t.Context(), k.id.group, 1, testkit.Must(r.readRoot(t.Context(), k.id.group, *k.Root, k.Size))[1].ref, k.Size))
		testkit.Check(t, spoil(r.store.(*dirStore).path(x.keys(k.id.group, 1)[0])))
		t.Log(kind)
		expectContent(t, r, testkit.Must(create(r, 1)).ID, history()[1])
	}
}

func TestCheckRotatesThroughTheShards(t *testing.T) {
	const shards = 2*checkedShards + 1
	g, content, snapshot := newRig(t, nil), sparse{}, snapshotOf(0)
	for shard := range int64(shards) {
		content[2*shard*shardChunks] = fmt.Sprint(shard) // holes take no turn
	}
	snapshot.Size = 2 * shards * shardSize
	b := testkit.Must(g.process(nil).Create(t.Context(), snapshot, &sparseSource{history: []sparse{content}}, CreateOptions{}))
	listed := map[string]int{}
	for turn := 5; turn < 8; turn++ {
		before := len(listed)
		testkit.Must(g.process(func(verb, key string, apply func()) error {
			if apply(); verb == "list" {
				listed[key]++
			}
			return nil
		}).Check(t.Context(), b.ID, turn))
		if len(listed)-before > checkedShards {
			t.Errorf("turn %d lists %d shards", turn, len(listed)-before)
		}
	}
	if len(listed) != shards || slices.Max(slices.Collect(maps.Values(listed))) != 1 {
		t.Errorf("three turns list %v", listed)
	}
}
