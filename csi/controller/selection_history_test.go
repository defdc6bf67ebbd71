package controller

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/base/succession"
	"github.com/gabion-storage/gabion/server/block"
)

type modelVolume struct {
	id, cluster string
	origin      succession.Origin
	last        string // its newest backup
}

// claimHistory is the life of one claim in two clusters, whose clocks disagree.
type claimHistory struct {
	*rand.Rand
	now      time.Time
	skew     time.Duration // of cluster b
	volumes  []*modelVolume
	retained []*modelVolume
	holder   *modelVolume
	backedUp bool // the holder has made a backup since it got the claim
	records  []BackupRecord
	steps    []string
}

func newClaimHistory(seed uint64) *claimHistory {
	h := &claimHistory{Rand: rand.New(rand.NewPCG(seed, 53)), now: day(1)}
	h.skew = time.Duration(h.IntN(41)-20) * time.Hour
	h.handOver(h.create("a"), false)
	h.backUp(h.holder, true)
	return h
}

func (h *claimHistory) tick(cluster string) time.Time {
	if h.now = h.now.Add(time.Hour); cluster == "b" {
		return h.now.Add(h.skew)
	}
	return h.now
}

func (h *claimHistory) create(cluster string) *modelVolume {
	v := &modelVolume{id: fmt.Sprintf("v%03d", len(h.volumes)), cluster: cluster, origin: succession.Origin{CreatedAt: h.tick(cluster)}}
	h.volumes = append(h.volumes, v)
	return v
}

func (h *claimHistory) handOver(to *modelVolume, retain bool) {
	if retain {
		h.retained = append(h.retained, h.holder)
	}
	h.holder, h.backedUp = to, false
	h.steps = append(h.steps, fmt.Sprintf("the claim gets %s of cluster %s, from %q", to.id, to.cluster, to.origin.RestoredFrom+to.origin.ClonedFrom))
}

func (h *claimHistory) backUp(v *modelVolume, withOrigin bool) {
	at := h.tick(v.cluster)
	r := BackupRecord{ID: fmt.Sprint(v.id, "-", h.now.Unix()), Finished: true, Cluster: v.cluster, TakenAt: at, Volume: v.id}
	if withOrigin {
		r.Origin = v.origin
	}
	v.last, h.records, h.backedUp = r.ID, append(h.records, r), h.backedUp || v == h.holder
	h.steps = append(h.steps, "backup "+r.ID)
}

func (h *claimHistory) anyCluster() string { return []string{"a", "b"}[h.IntN(2)] }

// expire deletes a backup other than the last one of its volume.
func (h *claimHistory) expire() {
	if n := h.IntN(len(h.records)); !slices.ContainsFunc(h.volumes, func(v *modelVolume) bool { return v.last == h.records[n].ID }) {
		h.records = slices.Delete(h.records, n, n+1)
	}
}

func (h *claimHistory) step() {
	retain, anyBackup := h.IntN(3) == 0, h.records[h.IntN(len(h.records))]
	switch n := h.IntN(20); {
	case n < 9:
		h.backUp(h.holder, h.IntN(8) > 0) // or by an earlier release
	case n < 11 && len(h.retained) > 0:
		h.backUp(h.retained[h.IntN(len(h.retained))], true)
	case n < 13:
		h.expire()
	case n < 16: // a restore of any backup
		v := h.create(h.anyCluster())
		v.origin.RestoredFrom = anyBackup.ID
		h.handOver(v, retain)
	case n == 16: // a standby, which may miss the last backup
		v := h.create(h.anyCluster())
		h.backUp(h.holder, true)
		if v.origin.RestoredFrom = h.holder.last; h.IntN(2) == 0 {
			h.backUp(h.holder, true)
		}
		h.handOver(v, retain)
	case n == 17:
		v := h.create(h.holder.cluster)
		v.origin.ClonedFrom = h.holder.id
		h.handOver(v, retain)
	case n == 18:
		h.handOver(h.create(h.anyCluster()), retain)
	case len(h.retained) > 0: // bound again by hand
		v := h.retained[0]
		h.retained = h.retained[1:]
		h.handOver(v, retain)
	}
}

func (h *claimHistory) choose(ignored ...string) (BackupRecord, error) {
	return selection{clusters: []string{"a", "b"}, ignored: ignored}.choose(h.records)
}

func TestRestoreByNameNeverGivesAnotherVolumesData(t *testing.T) {
	decided, refused := 0, 0
	for seed := range uint64(2000) {
		h := newClaimHistory(seed)
		for range 12 {
			if h.step(); !h.backedUp {
				continue
			}
			var others []string
			for _, v := range h.volumes {
				if v != h.holder && v.last != "" {
					others = append(others, v.id)
				}
			}
			got, err := h.choose()
			if errors.Is(err, block.ErrPrecondition) {
				refused++
				got, err = h.choose(others...)
			} else if len(others) > 0 {
				decided++
			}
			if got.ID != h.holder.last {
				t.Fatalf("seed %d: got %q, %v; want %s, after:\n%s", seed, got.ID, err, h.holder.last, strings.Join(h.steps, "\n"))
			}
		}
	}
	if decided < 1000 || refused < 1000 {
		t.Errorf("among several volumes, only %d choices were made and %d refused", decided, refused)
	}
}

// Restores of the newest backup, and returns to older ones within a cluster, need no choice.
func TestRestoreByNameFollowsAStraightLine(t *testing.T) {
	for seed := range uint64(200) {
		h := newClaimHistory(seed)
		for range 10 {
			got, err := h.choose()
			if got.ID != h.holder.last {
				t.Fatalf("seed %d: got %q, %v, after:\n%s", seed, got.ID, err, strings.Join(h.steps, "\n"))
			}
			v := h.create(h.anyCluster())
			if v.origin.RestoredFrom = got.ID; v.cluster == h.holder.cluster {
				v.origin.RestoredFrom = h.records[h.IntN(len(h.records))].ID
			}
			h.handOver(v, false)
			h.backUp(v, true)
			h.backUp(v, true)
			h.expire()
		}
	}
}

func TestClassOfAnEarlierDisasterIsRefused(t *testing.T) {
	h := newClaimHistory(0)
	h.skew = 0
	source, onlyA := h.holder, selection{clusters: []string{"a"}}
	restoreInB := func() *modelVolume {
		v := h.create("b")
		v.origin.RestoredFrom = source.last
		h.backUp(v, true)
		return v
	}
	want := func(what, id string) {
		t.Helper()
		if got, err := onlyA.choose(h.records); got.ID != id || errors.Is(err, block.ErrPrecondition) != (id == "") {
			t.Errorf("%s: got %q, %v; want %q", what, got.ID, err, id)
		}
	}
	restoreInB()
	h.backUp(source, true)
	want("after a test in b", source.last)
	successor := restoreInB()
	want("after a disaster", "")
	h.backUp(source, true)
	h.backUp(successor, true)
	want("after a late backup of the lost cluster", "")
}
