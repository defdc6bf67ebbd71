package replica

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image"
)

type lineages map[block.VolumeID]block.Lineage

func (l lineages) Lineage(id block.VolumeID) block.Lineage { return l[id] }

func (n *node) isLogged(id block.VolumeID) bool {
	n.t.Helper()
	dir, err := n.mem.OpenDir("/a/volumes/" + id.String())
	n.must(err)
	defer dir.Close()
	_, err = dir.Stat("head.img")
	return errors.Is(err, block.ErrNotFound)
}

func TestFormOfAnArrivingImage(t *testing.T) {
	v, lineage := volume(), block.Lineage{Source: volume().ID}
	for name, c := range map[string]struct {
		registry lineages
		greeting block.Lineage
		logged   bool
	}{
		"a snapshot":        {lineages{v.ID: lineage}, block.Lineage{}, true},
		"the metadata lags": {lineages{}, lineage, true},
		"a volume":          {lineages{}, block.Lineage{}, false},
	} {
		n := newNode(t, "/a")
		n.cfg.Lineage = c.registry.Lineage
		s := n.open()
		rep := n.replica(s, v, 0)
		rep.SuggestLineage(c.greeting)
		_, err := rep.Seal(t.Context(), block.Seal{Generation: 1, Size: v.Size})
		if n.must(err); n.isLogged(v.ID) != c.logged {
			t.Errorf("%s: logged is not %t", name, c.logged)
		}
		n.must(s.Close())
	}
}

// The collector leaves a deleted source to its snapshots, and removes it with the last one.
func TestCollectorRemovesAChain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNode(t, "/a")
		s := n.open()
		source := n.sealed(s, volume(), 1)
		var all []image.Description
		for i := range 100 {
			clone, v := snapshot(source, 0, 1), volume()
			clone.Volume, clone.Snapshot, all = v.ID, true, append(all, v)
			n.must(write(source, 1, block.Sequence(i+1), byte(i)))
			n.must(source.StartClone(t.Context(), 1, clone))
			n.must(source.FinishClone(t.Context(), 1, v.ID))
			n.fates.set(v.ID, Live)
		}
		defer n.run(s)()
		remove := func(list ...image.Description) {
			for _, v := range list {
				n.fates.set(v.ID, Tombstone)
			}
			s.Collect()
			time.Sleep(2*closeIdleEvery + minTidyRest)
		}
		const kept = 10
		remove(source.desc)
		remove(all[kept+1:]...)
		if open := s.online()[0].OpenImages(); len(open) > 0 || len(s.Reports()[0].Unknown) > 0 {
			t.Errorf("%d images are open, and the report is %+v", len(open), s.Reports())
		}
		rep := n.replica(s, all[kept], 0)
		_, err := rep.Seal(t.Context(), block.Seal{Generation: 2, Admitted: 1, Size: rep.desc.Size, Allocated: []block.GroupIndex{0}})
		if n.must(err); read(t, rep, 2) != kept || !n.isLogged(rep.desc.ID) {
			t.Error("a snapshot has changed, or is not logged")
		}
		remove(all...)
		for _, path := range []string{"/a/volumes", "/a/snapshots", "/a/quarantine"} {
			dir, err := n.mem.OpenDir(path)
			n.must(err)
			if left, err := dir.ReadDir(); err != nil || len(left) > 0 {
				t.Errorf("%s has %v: %v", path, left, err)
			}
		}
	})
}
