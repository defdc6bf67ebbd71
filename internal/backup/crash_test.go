package backup

import (
	"context"
	"errors"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// everyRequest runs a scenario once for each request of the process that uses its hook, each time
// on a new copy of the repository.
func everyRequest(g *rig, event func(g *rig, apply func()) error, scenario func(g *rig, h hook)) {
	n := 0
	defer func() {
		if g.t.Failed() {
			g.t.Logf("at request %d", n)
		}
	}()
	for reached := true; reached; n++ {
		reached = false
		g := g.fork()
		scenario(g, atRequest(n, &reached, func(apply func()) error { return event(g, apply) }))
	}
	if n < 5 {
		g.t.Fatalf("the process made only %d requests", n)
	}
}

// kill ends a process whose last request still takes effect. Over all requests, that also covers
// a process whose last request is lost.
func kill(_ *rig, apply func()) error {
	apply()
	return errInjected
}

// freeze stops a process before a request, for as long as others need.
func freeze(others func(g *rig)) func(*rig, func()) error {
	return func(g *rig, apply func()) error {
		others(g)
		apply()
		return nil
	}
}

func TestKilledBackupResumes(t *testing.T) {
	t.Parallel()
	g := newRig(t, nil)
	base := g.create(0)
	everyRequest(g, kill, func(g *rig, h hook) {
		first, second := sourceOf(3), sourceOf(3)
		_, _ = g.process(h).Create(t.Context(), snapshotOf(3), first, CreateOptions{})
		g.check(base.ID)
		g.delete(base.ID) // the unfinished backup must keep what it inherits
		b, err := g.process(nil).Create(t.Context(), snapshotOf(3), second, CreateOptions{})
		testkit.Check(t, err)
		// Three chunks changed, and the kill may lose the one in flight. A patch of one block
		// before it is too little for a checkpoint.
		if reads := first.reads.Load() + second.reads.Load(); first.reads.Load() > 0 && reads > map[int]int64{firstFormat: 4, patchFormat: 5}[formatOf(t)] {
			t.Fatalf("the two attempts read %d chunks", reads)
		}
		g.check(b.ID)
		g.deleteAll()
	})
}

func TestKilledDeleteIsCompletedByTheNext(t *testing.T) {
	g := newRig(t, nil)
	first, second := g.create(0), g.create(2)
	complete := g.fork()
	complete.delete(first.ID)
	everyRequest(g, kill, func(g *rig, h hook) {
		_, _ = g.process(h).Delete(t.Context(), first.ID, nil)
		g.check(second.ID)
		g.delete(first.ID)
		if !maps.EqualFunc(g.objects, complete.objects, func(_, _ []byte) bool { return true }) {
			t.Fatalf("got objects %v, want %v", g.keys(""), complete.keys(""))
		}
	})
}

func TestKilledRestoreResumes(t *testing.T) {
	g := newRig(t, nil)
	g.template.workers = 3
	b := g.create(3)
	everyRequest(g, kill, func(g *rig, h hook) {
		var from int64
		got := sparse{}
		err := g.process(h).Restore(t.Context(), b.ID, got.sink(), RestoreOptions{Progress: func(p Progress) error {
			from = p.Offset
			return nil
		}})
		if err == nil && from != testSize {
			t.Fatalf("the restore ended at offset %d with error %v", from, err)
		}
		maps.DeleteFunc(got, func(chunk int64, _ string) bool { return chunk*chunkSize >= from }) // not flushed
		rest := sparse{}
		testkit.Check(t, g.process(nil).Restore(t.Context(), b.ID, rest.sink(), RestoreOptions{From: from}))
		written := len(got) + len(rest)
		if maps.Copy(got, rest); !maps.Equal(got, history()[3]) || written != len(got) {
			t.Fatalf("resuming at %d wrote %v and gave %v", from, rest, got)
		}
	})
}

// The frozen collection has seen the second backup's chunks. Meanwhile a third backup inherits
// them, and the second is deleted: a listing can miss both.
func TestFrozenDeleteSparesLaterBackups(t *testing.T) {
	g := newRig(t, nil)
	first, second := g.create(0), g.create(1)
	var kept string
	everyRequest(g, freeze(func(g *rig) {
		kept = g.create(2).ID
		g.delete(second.ID)
	}), func(g *rig, h hook) {
		kept = second.ID
		_, err := g.process(h).Delete(t.Context(), first.ID, nil)
		testkit.Check(t, err)
		g.check(kept)
	})
}

func TestFrozenDeleteSparesTheSameDataUploadedAgain(t *testing.T) {
	g := newRig(t, nil)
	first := g.create(0)
	var kept []string
	everyRequest(g, freeze(func(g *rig) {
		g.delete(first.ID)
		kept = []string{g.create(0).ID}
	}), func(g *rig, h hook) {
		kept = nil
		_, err := g.process(h).Delete(t.Context(), first.ID, nil)
		testkit.Check(t, err)
		g.check(kept...)
	})
}

// The deletion is slow as well: its removals of data may arrive after the backup has finished.
func TestFrozenBackupSurvivesTheDeletionOfItsBase(t *testing.T) {
	t.Parallel()
	g := newRig(t, nil)
	base := g.create(0)
	for _, slow := range []bool{false, true} {
		var late []func()
		everyRequest(g, freeze(func(g *rig) {
			_, err := g.process(func(verb, key string, apply func()) error {
				if slow && verb == "remove" && strings.HasPrefix(key, dataRoot) {
					late = append(late, apply)
				} else {
					apply()
				}
				return nil
			}).Delete(t.Context(), base.ID, nil)
			testkit.Check(t, err)
		}), func(g *rig, h hook) {
			late = nil
			b, err := create(g.process(h), 1)
			testkit.Check(t, err)
			for _, apply := range late {
				apply()
			}
			g.check(b.ID)
		})
	}
}

func TestFrozenBackupThatWasDeletedDoesNotFinish(t *testing.T) {
	g := newRig(t, nil)
	g.create(0)
	var deleted []Backup
	everyRequest(g, freeze(func(g *rig) {
		deleted = g.list()
		g.deleteAll()
	}), func(g *rig, h hook) {
		deleted = nil
		b, err := create(g.process(h), 1)
		testkit.Check(t, unlessDeleted(err))
		if slices.ContainsFunc(deleted, func(d Backup) bool { return d.ID == b.ID && d.State == Unfinished }) {
			t.Fatal("a backup reported success after its deletion")
		}
		if all := g.list(); err != nil && len(all) > 0 {
			t.Fatalf("a deleted backup is listed: %+v", all)
		}
		g.check()
		g.deleteAll()
	})
}

func TestTwoProcessesRunOneBackup(t *testing.T) {
	g := newRig(t, nil)
	base := g.create(0)
	var kept []string
	everyRequest(g, freeze(func(g *rig) {
		kept = []string{g.create(2).ID}
		g.delete(base.ID)
	}), func(g *rig, h hook) {
		kept = nil
		b, err := create(g.process(h), 2)
		testkit.Check(t, err)
		g.check(append(kept, b.ID)...)
	})
}

func TestRestoreOfADeletedBackupReportsNoDamage(t *testing.T) {
	g := newRig(t, nil)
	b := g.create(0)
	everyRequest(g, freeze(func(g *rig) { g.delete(b.ID) }), func(g *rig, h hook) {
		got := sparse{}
		err := g.process(h).Restore(t.Context(), b.ID, got.sink(), RestoreOptions{})
		if !errors.Is(err, block.ErrNotFound) && (err != nil || !maps.Equal(got, history()[0])) {
			t.Fatalf("restored %v with error %v", got, err)
		}
	})
}

func TestCanceledBackupSavesItsProgress(t *testing.T) {
	g := newRig(t, nil)
	g.template.checkpointEvery = maxSnapshotSize
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	_, err := g.process(nil).Create(ctx, snapshotOf(0), sourceOf(0), CreateOptions{Progress: func(p Progress) error {
		if p.Data == 3*chunkSize {
			cancel()
		}
		return nil
	}})
	expectError(t, err, context.Canceled)
	unfinished := g.list()[0]
	if unfinished.State != Unfinished || unfinished.Snapshot != snapshotOf(0) {
		t.Fatalf("listed as %+v", unfinished)
	}
	expectError(t, g.process(nil).Restore(t.Context(), unfinished.ID, sparse{}.sink(), RestoreOptions{}), block.ErrPrecondition, "unfinished")
	g.fork().deleteAll()

	source := sourceOf(0)
	b, err := g.process(nil).Create(t.Context(), snapshotOf(0), source, CreateOptions{})
	if testkit.Check(t, err); b.ID != unfinished.ID || source.reads.Load() != 1 {
		t.Fatalf("backup %s resumed as %s, and read %d chunks", unfinished.ID, b.ID, source.reads.Load())
	}
	g.check(b.ID)
}

func TestRacingFirstBackupsAgreeOnOneKey(t *testing.T) {
	m := &memory{objects: map[string][]byte{}}
	secret := []byte(testSecret)
	var winner *Repository
	testkit.Check(t, initialize(t.Context(), memoryStore{m, func(verb, key string, apply func()) (err error) {
		if verb == "put" && key == configKey {
			testkit.Check(t, initialize(t.Context(), memoryStore{memory: m}, secret, 4, formatOf(t)))
			winner, err = open(t.Context(), memoryStore{memory: m}, secret, "")
		}
		apply()
		return err
	}}, secret, 4, formatOf(t)))
	testkit.Check(t, winner.checkConfig(t.Context()))

	m.objects[configKey] = []byte(`{"format":1}`) // as on a server that ignores the condition
	_, err := create(winner, 0)
	expectError(t, err, block.ErrPrecondition, configKey)
}
