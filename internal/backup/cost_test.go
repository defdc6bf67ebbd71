package backup

import (
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// hour rewrites 2.3 % of a volume's pages of 8 KiB. If they are clustered, four writes in five go to
// the first twentieth.
func (v *volume) hour(random *rand.Rand, clustered bool) (changed int64) {
	for changed < v.size*23/1000 {
		pages := len(v.versions) / 2
		if clustered && random.IntN(5) > 0 {
			pages /= 20
		}
		changed += v.write(2*random.IntN(pages), 2)
	}
	return changed
}

func TestHourlyBackupsCostWhatChanged(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		mib       int64
		hours     int
		clustered bool
	}{{32, 17, false}, {32, 168, false}, {32, 168, true}, {320, 17, false}, {320, 168, false}, {320, 168, true}} {
		if c.mib > 32 && !soak() || testkit.Race && c.hours > 17 {
			continue
		}
		t.Run(fmt.Sprintf("%+v", c), func(t *testing.T) {
			g, v, random := newRig(t, nil), newVolume(c.mib<<20), rand.New(rand.NewPCG(1, 1))
			v.write(0, len(v.versions))
			last, standby := v.backUp(t, g.process(nil)), newReplica(v.size)
			testkit.Check(t, g.process(nil).Restore(t.Context(), last.ID, standby, RestoreOptions{}))
			source, up := g.metered()
			follower, down := g.metered()
			var changed, mostRequests, mostBytes int64
			for hour := range c.hours {
				changed += v.hour(random, c.clustered)
				next := v.backUp(t, source)
				testkit.Check(t, follower.Update(t.Context(), next.ID, standby, UpdateOptions{Base: last.ID}))
				testkit.Must(source.Delete(t.Context(), last.ID, nil))
				if last = next; hour%12 == 11 || hour == c.hours-1 {
					r, restore := g.metered()
					v.expectRestore(t, r, last)
					mostRequests, mostBytes = max(mostRequests, restore.requests.Load()), max(mostBytes, restore.downloaded.Load())
				}
			}
			standby.expect(t, v.image)
			within := func(what string, got, unit int64, limit float64) {
				if t.Logf("%s: %.2f times", what, float64(got)/float64(unit)); float64(got) > limit*float64(unit) {
					t.Errorf("%s exceeds %v times", what, limit)
				}
			}
			within("the upload, by the changes", up.uploaded.Load(), changed, 5)
			within("a standby's download, by the changes", down.downloaded.Load(), changed, 5)
			within("the largest restore's download, by the data", mostBytes, v.size, 2)
			within("its requests, by those of the first format", mostRequests, c.mib+4, 3)
		})
	}
}

// Small patches cost requests, and merging them must not cost the segment's size each time.
func TestRareChangesStayCheap(t *testing.T) {
	t.Parallel()
	g, v, random := newRig(t, nil), newVolume(16<<20), rand.New(rand.NewPCG(1, 1))
	v.write(0, len(v.versions))
	v.backUp(t, g.process(nil))
	r, _ := g.metered()
	var read, changed int64
	var last Backup
	for range 100 {
		changed += v.write(2*random.IntN(len(v.versions)/2), 2)
		last = v.backUp(t, r)
		read += last.Read
	}
	r, restore := g.metered()
	if v.expectRestore(t, r, last); read > 3*changed || restore.requests.Load() > 3*(16+4) {
		t.Errorf("the backups read %d bytes for %d changed ones, and a restore took %v", read, changed, restore)
	}
}

// requestsWith counts the requests of each operation, when three claims have so many backups.
func requestsWith(t *testing.T, backups int) map[string]int64 {
	g, counts := newRig(t, nil), map[string]int64{}
	count := func(operation string, run func(r *Repository)) {
		r, m := g.metered()
		run(r)
		counts[operation] = m.requests.Load()
	}
	backUp := func(r *Repository, claim string, n int) Backup {
		s := snapshotOf(n)
		s.VolumeID, s.ClaimNamespace, s.ClaimName = claim, "shop", claim
		return testkit.Must(r.Create(t.Context(), s, counting(n), CreateOptions{}))
	}
	backUp(g.process(nil), "wanted", 0)
	var oldest Backup
	for n := range backups {
		for _, claim := range []string{"a", "b", "c"} {
			if b := backUp(g.process(nil), claim, n); n == 0 {
				oldest = b
			}
		}
	}
	count("a backup", func(r *Repository) { backUp(r, "c", backups) })
	count("a listing", func(r *Repository) { testkit.Must(r.List(t.Context(), "")) })
	count("an expiry", func(r *Repository) { testkit.Must(r.Delete(t.Context(), oldest.ID, nil)) })
	count("a search by name", func(r *Repository) {
		if found := History(testkit.Must(r.Search(t.Context(), "shop/wanted")), "shop/wanted"); len(found) != 1 {
			t.Errorf("found %+v", found)
		}
	})
	return counts
}

// counting returns snapshot n of a volume in which every snapshot changes a block in two shards.
func counting(n int) *sparseSource {
	s := &sparseSource{n: n}
	for i := range n + 1 {
		s.history = append(s.history, sparse{0: fmt.Sprint(i), 1: "a", shardChunks: fmt.Sprint(i)})
	}
	return s
}

func TestRequestsDoNotFollowTheHistory(t *testing.T) {
	t.Parallel()
	short, long := requestsWith(t, 10), requestsWith(t, 100)
	for operation, n := range short {
		if t.Logf("%s takes %d requests with 10 backups, and %d with 100", operation, n, long[operation]); long[operation] != n {
			t.Fail()
		}
	}
}
