package replica

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// scriptedRegistry answers Fate from a list, whose last entry repeats. One of its calls can fail, and
// still returns the answer that would permit a removal.
type scriptedRegistry struct {
	Registry
	fates      []Fate
	granted    block.Generation
	hasReplica bool
	failsAt    int // counted from 1
	calls      int
}

func (r *scriptedRegistry) call() error {
	if r.calls++; r.calls == r.failsAt {
		return block.ErrUnavailable
	}
	return nil
}

func (r *scriptedRegistry) Fate(context.Context, block.ClusterID, block.VolumeID) (Fate, error) {
	fate := r.fates[min(r.calls, len(r.fates)-1)]
	return fate, r.call()
}

func (r *scriptedRegistry) Standing(context.Context, block.VolumeID, block.DiskID) (block.Generation, bool, error) {
	return r.granted, r.hasReplica, r.call()
}

// An extent group was moving to the disk in generation 3.
func TestCollectionRules(t *testing.T) {
	const kept, emptied, setAside, removed = "kept", "emptied", "set aside", "removed"
	live, deleted := []Fate{Live}, []Fate{Tombstone}
	for name, c := range map[string]struct {
		registry scriptedRegistry
		fault    string // of the file system
		want     string
		warns    bool
	}{
		"deleted":                    {scriptedRegistry{fates: deleted}, "", removed, false},
		"unknown":                    {scriptedRegistry{fates: []Fate{Unknown}, granted: 4}, "", kept, false},
		"the tombstone is withdrawn": {scriptedRegistry{fates: []Fate{Tombstone, Unknown}}, "", kept, false},
		"the first Fate fails":       {scriptedRegistry{fates: deleted, failsAt: 1}, "", kept, false},
		"the second Fate fails":      {scriptedRegistry{fates: deleted, failsAt: 2}, "", kept, true},
		"the renaming fails":         {scriptedRegistry{fates: deleted}, "rename * * enospc", kept, true},
		"the unlinking fails":        {scriptedRegistry{fates: deleted}, "unlink head.img #1 enospc", setAside, true},
		"the move is stranded":       {scriptedRegistry{fates: live, granted: 4}, "", emptied, false},
		"the move may still finish":  {scriptedRegistry{fates: live, granted: 3}, "", kept, false},
		"the move was committed":     {scriptedRegistry{fates: live, granted: 4, hasReplica: true}, "", kept, false},
		"Standing fails":             {scriptedRegistry{fates: live, granted: 4, failsAt: 2}, "", kept, true},
	} {
		for _, restarted := range []bool{false, true} {
			n, v, registry := newNode(t, "/a"), volume(), c.registry
			var log bytes.Buffer
			n.cfg.Registry, n.cfg.Log = &registry, slog.New(slog.NewTextHandler(&log, nil))
			s := n.open()
			replica := n.replica(s, v, 0)
			testkit.Must(replica.Seal(t.Context(), block.Seal{Generation: 3, Size: v.Size}))
			n.must(errors.Join(replica.Arrive(t.Context(), 3, []block.GroupIndex{0}), write(replica, 3, 1, 'x')))
			if restarted {
				n.must(s.Close())
				s = n.open()
			}
			if c.fault != "" {
				n.must(n.rules.Add(c.fault))
			}
			d, got := s.online()[0], removed
			s.collectAll(t.Context(), s.slots[0])
			switch groups, _, _ := d.Arriving(v.ID); {
			case len(groups) > 0:
				got = kept
			case len(d.Images()) > 0:
				got = emptied
			case len(d.Quarantined()) > 0:
				got = setAside
			}
			n.rules.Clear()
			registry = scriptedRegistry{fates: deleted}
			if s.collectAll(t.Context(), s.slots[0]); len(d.Images())+len(d.Quarantined())+len(s.seats) > 0 {
				t.Errorf("%s: a later pass does not remove the deleted volume", name)
			}
			n.must(s.Close())
			if got != c.want || strings.Contains(log.String(), "cannot remove unused files") != c.warns {
				t.Errorf("%s, restarted %t: the image is %s, want %s; the log is:\n%s", name, restarted, got, c.want, &log)
			}
		}
	}
}

func TestCollectionWaitsForASeal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n, v := newNode(t, "/a"), volume()
		s := n.open()
		n.must(write(n.sealed(s, v, 1), 1, 1, 'x'))
		n.fates.set(v.ID, Tombstone)
		d := s.online()[0]
		sealing := s.seats[key{d.ID(), v.ID}].sealing
		n.must(sealing.Acquire(t.Context(), 1))
		if err := s.remove(t.Context(), d, v.ID); err == nil || len(d.Images()) != 1 {
			t.Errorf("got %v and the images %v", err, d.Images())
		}
		sealing.Release(1)
		n.must(s.Close())
	})
}

// interruptedRegistry lets a test act between the collector's reading of an image and its removal.
type interruptedRegistry struct {
	Registry
	meanwhile func()
}

func (r *interruptedRegistry) Standing(context.Context, block.VolumeID, block.DiskID) (block.Generation, bool, error) {
	r.meanwhile()
	return 4, false, nil
}

func TestCollectionOfAnImageThatChanges(t *testing.T) {
	for _, sealed := range []bool{true, false} {
		n, v := newNode(t, "/a"), volume()
		registry := &interruptedRegistry{Registry: n.fates}
		n.cfg.Registry = registry
		s := n.open()
		d, rep := s.online()[0], n.replica(s, v, 0)
		arrive := func(g block.Generation) {
			testkit.Must(rep.Seal(t.Context(), block.Seal{Generation: g, Size: v.Size}))
			n.must(rep.Arrive(t.Context(), g, []block.GroupIndex{0}))
		}
		arrive(3)
		if registry.meanwhile = func() { arrive(4) }; !sealed {
			registry.meanwhile = func() { n.must(d.Quarantine(v.ID, "damaged")) }
		}
		err := s.removeStranded(t.Context(), d, v.ID)
		if groups, _, _ := d.Arriving(v.ID); (err == nil) != sealed || (len(groups) == 1) != sealed {
			t.Errorf("sealed again %t: %v are on the move, %v", sealed, groups, err)
		}
		n.must(s.Close())
	}
}

// After a restart, no primary has found the replicas equal yet.
func TestCollectionOfFilesSetAsideBeforeARestart(t *testing.T) {
	n, v := newNode(t, "/a"), volume()
	n.fates.set(v.ID, Live)
	s := n.open()
	n.must(errors.Join(write(n.sealed(s, v, 1), 1, 1, 'x'), s.online()[0].Quarantine(v.ID, "damaged"), s.Close()))
	s = n.open()
	s.collectAll(t.Context(), &slot{}) // its disk is not open
	if s.collectAll(t.Context(), s.slots[0]); len(s.online()[0].Quarantined()) != 1 {
		t.Error("the files are gone")
	}
	n.must(s.Close())
}

// The disk is closed, so a purge shows as its error.
func TestCollectionOfAttemptsNeedsProof(t *testing.T) {
	n, registry := newNode(t, "/a"), new(scriptedRegistry)
	n.cfg.Registry = registry
	s := n.open()
	d, id := s.online()[0], volume().ID
	n.must(s.Close())
	for name, c := range map[string]struct {
		registry scriptedRegistry
		want     error
	}{
		"no member":      {scriptedRegistry{}, d.PurgeAttempts(id)},
		"a member":       {scriptedRegistry{hasReplica: true}, nil},
		"Standing fails": {scriptedRegistry{failsAt: 1}, block.ErrUnavailable},
	} {
		*registry = c.registry
		if err := s.removeAttempts(t.Context(), d, id); fmt.Sprint(err) != fmt.Sprint(c.want) {
			t.Errorf("%s: got %v, want %v", name, err, c.want)
		}
	}
}
