package storagenode

import (
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/fill"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestDeletedVolumeStopsPreallocating(t *testing.T) {
	for deletion, want := range map[*metapb.Deletion]bool{nil: true, {PurgeAt: 1}: false} {
		if got := takesSpace(&metapb.Volume{Policy: &metapb.Policy{Preallocate: new(true)}, Deletion: deletion}); got != want {
			t.Errorf("with the deletion %v: got %t", deletion, got)
		}
	}
}

func TestUnsharingMark(t *testing.T) {
	type volumes = []*metapb.Volume
	now := time.Unix(1e9, 0)
	clone := func(id, source string, hours int) *metapb.Volume {
		return &metapb.Volume{Id: id, Source: &metapb.Source{VolumeId: source}, CreatedAt: now.Add(-time.Duration(hours) * time.Hour).UnixNano()}
	}
	db, restored := &metapb.Volume{Id: "db"}, clone("restored", "gone", 5)
	snapshot, deleted := clone("snapshot", "db", 2), clone("deleted", "db", 25)
	snapshot.Snapshot, deleted.Deletion = true, &metapb.Deletion{}
	reverted := func(at int64) *metapb.Volume {
		return &metapb.Volume{Id: "db", Revert: &metapb.Revert{RequestedAt: at}}
	}
	reader := []*metapb.Attachment{{ReadOnly: true}}
	for name, c := range map[string]struct {
		vol       *metapb.Volume
		users     []*metapb.Attachment
		relatives volumes
		want      float64
	}{
		"only a snapshot":              {db, nil, volumes{snapshot}, 1},
		"a snapshot before a revert":   {reverted(snapshot.CreatedAt + 1), nil, volumes{snapshot}, fill.LowWater},
		"a snapshot after a revert":    {reverted(snapshot.CreatedAt - 1), nil, volumes{snapshot}, 1},
		"a young clone":                {db, nil, volumes{snapshot, clone("a", "snapshot", 1)}, 0},
		"a clone without its snapshot": {db, nil, volumes{clone("a", "snapshot", 23)}, 0},
		"an old clone":                 {db, nil, volumes{clone("a", "db", 24)}, fill.LowWater},
		"a deleted clone":              {db, nil, volumes{clone("a", "db", 24), deleted}, 0},
		"a detached clone":             {restored, nil, volumes{db}, 1},
		"a clone with a writer":        {restored, []*metapb.Attachment{{}}, volumes{db}, 1},
		"a clone with a reader":        {restored, reader, volumes{db}, 0},
		"an old clone with a reader":   {clone("a", "db", 24), reader, volumes{db}, 1},
		"a clone with siblings":        {restored, nil, volumes{db, snapshot, clone("a", "gone", 1), clone("b", "snapshot", 1)}, 1},
		"a clone with an old clone":    {clone("a", "db", 30), nil, volumes{db, clone("b", "a", 25)}, 1},
		"a clone with a clone":         {restored, nil, volumes{db, clone("a", "restored", 1)}, 0},
	} {
		relatives := map[string]*metapb.Volume{}
		for _, v := range c.relatives {
			relatives[v.Id] = v
		}
		if got := unsharingMark(c.vol, c.users, relatives, now); got != c.want {
			t.Errorf("%s: got %v, want %v", name, got, c.want)
		}
	}
}
