package controller

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/backup/succession"
	"github.com/gabion-storage/gabion/internal/block"
)

type modelVolume struct {
	id, cluster string
	origin      succession.Origin
	lost        bool   // its cluster knows that another volume has the claim
	last        string // its newest backup
}

// modelCluster has a log, and a clock that may jump.
type modelCluster struct {
	log    succession.Position // zero: it runs an earlier release
	offset time.Duration
	holder *modelVolume // the volume that its CSI controller has last seen bound to the claim
}

// claimHistory is the life of one claim in two clusters, whose clocks disagree.
type claimHistory struct {
	*rand.Rand
	now      time.Time
	clusters map[string]*modelCluster
	volumes  []*modelVolume
	retained []*modelVolume // they go on making backups
	deleted  []*modelVolume // they can be undeleted
	holder   *modelVolume   // it has the current data
	backedUp bool           // the holder has made a backup since it got the claim, or its content
	mixed    bool           // below level 12, some backups are of a release that records no origin
	records  []succession.Backup
	steps    []string
}

// newClaimHistory begins with one backup. Unless upgraded is set, the clusters are below level 12.
func newClaimHistory(seed uint64, upgraded bool) *claimHistory {
	h := &claimHistory{Rand: rand.New(rand.NewPCG(seed, 53)), now: day(1), clusters: map[string]*modelCluster{"a": {}, "b": {}}}
	h.clusters["b"].offset = time.Duration(h.IntN(41)-20) * time.Hour
	if upgraded {
		h.upgrade()
	}
	h.handOver(h.create("a"), false)
	h.backUp(h.holder)
	return h
}

func (h *claimHistory) note(format string, args ...any) {
	h.steps = append(h.steps, fmt.Sprintf(format, args...))
}

func (h *claimHistory) upgraded() bool { return !h.clusters["a"].log.IsZero() }

func (h *claimHistory) upgrade() {
	h.clusters["a"].log.Index, h.clusters["b"].log.Index = 1, 1+h.Uint64N(100)
	h.note("the clusters reach level 12")
}

// tick commits a command in a cluster.
func (h *claimHistory) tick(cluster string) (time.Time, succession.Position) {
	c := h.clusters[cluster]
	if h.now = h.now.Add(time.Hour); h.upgraded() {
		c.log.Index++
	}
	return h.now.Add(c.offset), c.log
}

func (h *claimHistory) create(cluster string) *modelVolume {
	v := &modelVolume{id: fmt.Sprintf("v%03d", len(h.volumes)), cluster: cluster}
	v.origin.CreatedAt, v.origin.Claimed = h.tick(cluster)
	h.volumes = append(h.volumes, v)
	return v
}

// handOver binds the claim to a volume. The former holder is retained or deleted.
func (h *claimHistory) handOver(to *modelVolume, retain bool) {
	if retain {
		h.retained = append(h.retained, h.holder)
	} else if h.holder != nil {
		h.deleted = append(h.deleted, h.holder)
	}
	c := h.clusters[to.cluster]
	if c.holder != nil && h.upgraded() {
		c.holder.lost = true
	}
	h.holder, h.backedUp, c.holder, to.lost = to, false, to, false
	h.note("the claim gets %s of cluster %s, with the origin %+v", to.id, to.cluster, to.origin)
}

// give hands the claim to a volume that has its data already.
func (h *claimHistory) give(to *modelVolume, retain bool) {
	if _, at := h.tick(to.cluster); h.upgraded() {
		to.origin.Claimed, to.origin.Given = at, true
	}
	h.handOver(to, retain)
}

func (h *claimHistory) backUp(v *modelVolume) {
	r := succession.Backup{Finished: true, Cluster: v.cluster, Moment: succession.Moment{Volume: v.id}, Origin: v.origin}
	r.TakenAt, r.Place.Position = h.tick(v.cluster)
	r.ID = fmt.Sprint(v.id, "-", h.now.Unix())
	for _, old := range h.records {
		if h.upgraded() && old.Volume == v.id && old.Place.Position.IsZero() && old.TakenAt.After(r.TakenAt) && old.TakenAt.After(r.Place.Follows) {
			r.Place.Follows = old.TakenAt
		}
	}
	r.Origin.Bound = h.upgraded() && v == h.clusters[v.cluster].holder
	switch {
	case v.lost:
		r.Place.FormerClaim, r.Origin.Claimed, r.Origin.Given = "shop/orders", succession.Position{}, false
	case h.mixed && !h.upgraded() && h.IntN(8) == 0:
		r.Origin = succession.Origin{}
	}
	v.last, h.backedUp = r.ID, h.backedUp || v == h.holder
	h.records = slices.Insert(h.records, h.IntN(len(h.records)+1), r) // the order of a listing means nothing
	h.note("backup %s, dated %s, %+v", r.ID, r.TakenAt.Format(time.DateTime), r.Place)
}

func (h *claimHistory) anyCluster() string { return []string{"a", "b"}[h.IntN(2)] }

func (h *claimHistory) otherCluster() string {
	return map[string]string{"a": "b", "b": "a"}[h.holder.cluster]
}

func (h *claimHistory) anyBackup() string { return h.records[h.IntN(len(h.records))].ID }

// expire deletes a backup other than the last one of its volume.
func (h *claimHistory) expire() {
	if n := h.IntN(len(h.records)); !slices.ContainsFunc(h.volumes, func(v *modelVolume) bool { return v.last == h.records[n].ID }) {
		h.note("backup %s expires", h.records[n].ID)
		h.records = slices.Delete(h.records, n, n+1)
	}
}

// purge deletes all backups of a deleted volume, as a policy with --expire-purged does.
func (h *claimHistory) purge() {
	if len(h.deleted) == 0 || !h.backedUp { // the other steps need one backup
		return
	}
	i := h.IntN(len(h.deleted))
	v := h.deleted[i]
	h.deleted, v.last = slices.Delete(h.deleted, i, i+1), ""
	h.records = slices.DeleteFunc(h.records, func(r succession.Backup) bool { return r.Volume == v.id })
	h.note("%s is purged, and its backups expire", v.id)
}

// jump sets a cluster's clock up to 40 days wrong, or right again.
func (h *claimHistory) jump() {
	name := h.anyCluster()
	h.clusters[name].offset = time.Duration(h.IntN(2)*(h.IntN(81)-40)) * 24 * time.Hour
	h.note("the clock of %s is off by %v", name, h.clusters[name].offset)
}

func (h *claimHistory) recoverQuorum() {
	c := h.clusters[h.anyCluster()]
	c.log = succession.Position{Epoch: c.log.Epoch + 1, Index: 1}
	h.note("a quorum recovery")
}

func (h *claimHistory) restore(cluster, backup string) *modelVolume {
	v := h.create(cluster)
	v.origin.RestoredFrom = backup
	return v
}

func (h *claimHistory) restoreInPlace(backup string) {
	if h.backedUp = false; !strings.HasPrefix(backup, h.holder.id) {
		h.holder.origin.OverwrittenFrom = backup
	}
	h.note("%s is restored in place from %s", h.holder.id, backup)
}

// failOver promotes a standby in the other cluster, which may miss the last backup.
func (h *claimHistory) failOver(late, retain bool) {
	v := h.create(h.otherCluster())
	h.backUp(h.holder)
	if v.origin.RestoredFrom = h.holder.last; late {
		h.backUp(h.holder)
	}
	h.handOver(v, retain)
}

// takeBack gives the claim to any volume of a list that matches, if there is one.
func (h *claimHistory) takeBack(list *[]*modelVolume, matches func(*modelVolume) bool, retain bool) {
	if i := slices.IndexFunc(*list, matches); i >= 0 {
		v := (*list)[i]
		*list = slices.Delete(*list, i, i+1)
		h.give(v, retain)
	}
}

func (h *claimHistory) step() {
	retain, anyVolume := h.IntN(3) == 0, func(*modelVolume) bool { return true }
	switch n := h.IntN(35); {
	case n < 12:
		h.backUp(h.holder)
	case n < 15 && len(h.retained) > 0:
		h.backUp(h.retained[h.IntN(len(h.retained))])
	case n < 17:
		h.expire()
	case n < 19:
		h.handOver(h.restore(h.anyCluster(), h.anyBackup()), retain)
	case n == 19:
		h.failOver(h.IntN(2) == 0, retain)
	case n == 20:
		v := h.create(h.holder.cluster)
		v.origin.ClonedFrom = h.holder.id
		h.handOver(v, retain)
	case n == 21:
		h.handOver(h.create(h.anyCluster()), retain)
	case n == 22: // bound again by hand
		h.takeBack(&h.retained, anyVolume, retain)
	case n == 23: // undeleted
		h.takeBack(&h.deleted, anyVolume, retain)
	case !h.upgraded(): // which knows none of the following
		h.upgrade()
	case n == 24: // a populator
		h.give(h.create(h.anyCluster()), retain)
	case n == 25: // a restore by hand
		h.give(h.restore(h.anyCluster(), h.anyBackup()), retain)
	case n == 26:
		h.restoreInPlace(h.anyBackup())
	case n == 27:
		h.recoverQuorum()
	case n == 28: // the controller misses the binding
		v := h.restore(h.holder.cluster, h.anyBackup())
		h.retained, h.holder, h.backedUp = append(h.retained, h.holder), v, false
		h.note("the claim gets %s unseen", v.id)
	case n < 31:
		h.purge()
	default:
		h.jump()
	}
}

// routineStep changes the claim's volume or its content in a way that needs no choice afterwards.
func (h *claimHistory) routineStep() {
	here, retain := h.holder.cluster, h.IntN(2) == 0
	switch h.IntN(8) {
	case 0: // the old volume is backed up during the restore
		v := h.restore(here, h.anyBackup())
		h.backUp(h.holder)
		h.handOver(v, retain)
	case 1: // a populator
		h.give(h.create(here), retain)
	case 2: // a restore by hand
		h.give(h.restore(here, h.anyBackup()), retain)
	case 3:
		h.restoreInPlace(h.anyBackup())
	case 4: // it comes back empty, is backed up, and is then restored in place
		good := h.holder.last
		h.handOver(h.create(here), retain)
		h.backUp(h.holder)
		h.restoreInPlace(good)
	case 5: // it comes back empty, is backed up, and the old volume is undeleted
		old := h.holder
		h.handOver(h.create(here), false)
		h.backUp(h.holder)
		h.takeBack(&h.deleted, func(v *modelVolume) bool { return v == old }, false)
	case 6: // the old site stops its backups
		h.failOver(false, false)
		h.retained = nil
	default:
		h.recoverQuorum()
	}
}

func (h *claimHistory) choose(clusters string, ignored ...string) (succession.Backup, error) {
	return selection{Selection: succession.Selection{Clusters: strings.Fields(clusters), Ignored: ignored}}.choose(h.records)
}

func (h *claimHistory) fail(t *testing.T, seed uint64, got succession.Backup, err error) {
	t.Helper()
	t.Fatalf("seed %d: got %q, %v; want %s, after:\n%s", seed, got.ID, err, h.holder.last, strings.Join(h.steps, "\n"))
}

// A restore gives the current data or refuses, and the refusal's remedy then gives it.
func TestRestoreByNameNeverGivesOldData(t *testing.T) {
	decided, refused := 0, 0
	for seed := range uint64(1000) {
		h := newClaimHistory(seed, seed%2 == 0)
		h.mixed = true
		for range 20 {
			if h.step(); !h.backedUp {
				continue
			}
			var others []string
			for _, v := range h.volumes {
				if v != h.holder && v.last != "" {
					others = append(others, v.id)
				}
			}
			got, err := h.choose("a b")
			if errors.Is(err, block.ErrPrecondition) {
				refused++
				got, err = h.choose("a b", others...)
			} else if len(others) > 0 {
				decided++
			}
			if got.ID != h.holder.last {
				h.fail(t, seed, got, err)
			}
			for _, clusters := range []string{"", h.holder.cluster} {
				if got, err := h.choose(clusters); got.ID != h.holder.last && !errors.Is(err, block.ErrPrecondition) {
					h.fail(t, seed, got, err)
				}
			}
		}
	}
	if t.Logf("among several volumes, %d choices were made and %d refused", decided, refused); decided < 1000 || refused < 1000 {
		t.Error("the histories are too alike")
	}
}

func TestRestoreByNameFollowsRoutineHistories(t *testing.T) {
	for seed := range uint64(500) {
		h := newClaimHistory(seed, true)
		for range 10 {
			h.jump()
			h.routineStep()
			h.backUp(h.holder)
			h.jump()
			h.backUp(h.holder)
			for _, v := range h.retained {
				h.backUp(v)
			}
			if got, err := h.choose("a b"); got.ID != h.holder.last {
				h.fail(t, seed, got, err)
			}
		}
	}
}

// Without positions, restores of the newest backup, and returns to older ones within a cluster, need
// no choice either.
func TestRestoreByNameFollowsAStraightLineOfAnEarlierRelease(t *testing.T) {
	for seed := range uint64(200) {
		h := newClaimHistory(seed, false)
		for range 10 {
			got, err := h.choose("a b")
			if got.ID != h.holder.last {
				h.fail(t, seed, got, err)
			}
			v := h.restore(h.anyCluster(), got.ID)
			if v.cluster == h.holder.cluster {
				v.origin.RestoredFrom = h.anyBackup()
			}
			h.handOver(v, false)
			h.backUp(v)
			h.backUp(v)
			h.expire()
		}
	}
}

// Whatever the lost site and the clocks do after a failover, its class stays refused.
func TestClassOfAnEarlierDisasterStaysRefused(t *testing.T) {
	for seed := range uint64(500) {
		h := newClaimHistory(seed, true)
		source := h.holder
		h.failOver(h.IntN(2) == 0, true)
		h.backUp(h.holder)
		for range 8 {
			h.jump()
			switch h.IntN(4) {
			case 0:
				h.give(h.create("b"), h.IntN(2) == 0)
				h.backUp(h.holder)
			case 1:
				h.expire()
			default:
				h.backUp(h.retained[h.IntN(len(h.retained))])
			}
			if got, err := h.choose("a"); !strings.Contains(fmt.Sprint(err), "later backups of cluster b") {
				h.fail(t, seed, got, err)
			}
		}
		var inB []string
		for _, v := range h.volumes[1:] {
			inB = append(inB, v.id)
		}
		if got, err := h.choose("a", inB...); got.ID != source.last { // it was only a test
			h.fail(t, seed, got, err)
		}
		h.failOver(false, false)
		h.backUp(h.holder)
		if got, err := h.choose("a"); got.ID != h.holder.last && !errors.Is(err, block.ErrPrecondition) {
			h.fail(t, seed, got, err)
		}
	}
}

func TestFailbackEndsTheRefusal(t *testing.T) {
	h := newClaimHistory(0, true)
	for range 2 {
		h.failOver(false, false)
		h.backUp(h.holder)
	}
	if got, err := h.choose("a"); got.ID != h.holder.last {
		h.fail(t, 0, got, err)
	}
}

func TestClaimThatPassedToAVolumeWithoutBackupsIsRefused(t *testing.T) {
	h := newClaimHistory(0, true)
	h.give(h.create("a"), true)
	h.backUp(h.retained[0])
	if got, err := h.choose(""); !strings.Contains(fmt.Sprint(err), "has no backup") {
		h.fail(t, 0, got, err)
	}
}

func TestRestoreBeforeRefusesDatesThatContradictTheOrder(t *testing.T) {
	h := newClaimHistory(0, true)
	h.backUp(h.holder)
	unwanted := h.now
	h.clusters["a"].offset = -30 * 24 * time.Hour
	h.backUp(h.holder)
	got, err := selection{Selection: succession.Selection{Before: unwanted}}.choose(h.records)
	if !strings.Contains(fmt.Sprint(err), "a clock was wrong") {
		h.fail(t, 0, got, err)
	}
}
