package web

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestTabsShareReadsAndNobodyPollsWithoutThem(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFakeCluster()
		h, paths := c.handler(t), endpoints(c.addVolume("db").Id)
		var tabs sync.WaitGroup
		for tab := range 20 {
			tabs.Go(func() {
				for _, path := range append([]string{fmt.Sprint("/api/volumes?q=", tab)}, paths...) {
					get(h, path)
				}
			})
		}
		tabs.Wait()
		time.Sleep(time.Hour)
		want := map[string]int{
			"GetStatus": 1, "ListNodes": 1, "ListDisks": 1, "GetRebalance": 1, "ListEvents": 1,
			"GetVolume":               1,
			"GetTraffic":              2, // the cluster's and the volume's
			"ListVolumes":             6, // the scrubs, the groups, the deleted, the volume's snapshots, the inventory's two
			"ListBackupPolicies":      1,
			"ListVolumes with health": 1,
		}
		if !maps.Equal(c.calls, want) {
			t.Errorf("calls %v, want %v", c.calls, want)
		}
	})
}

func TestASlowLeaderIsAskedLessOften(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFakeCluster()
		c.delay = 10 * time.Second
		h := c.handler(t)
		for end := time.Now().Add(time.Minute); time.Now().Before(end); time.Sleep(time.Second) {
			get(h, "/api/volumes")
		}
		if n := c.calls["ListVolumes with health"]; n != 2 {
			t.Errorf("%d listings of 10 s in a minute", n)
		}
	})
}

func TestAListingThatTimesOutBacksOff(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var pauses []int
		ended := time.Now()
		c := newCache(t.Context(), paceCatalog, func(ctx context.Context) (int, error) {
			if pauses = append(pauses, int(time.Since(ended).Minutes())); len(pauses) != 6 {
				<-ctx.Done()
			}
			ended = time.Now()
			return 0, ctx.Err()
		})
		want := []int{0, 10, 20, 40, 60, 60, 1, 10} // the sixth read succeeds
		for ; len(pauses) < len(want); time.Sleep(time.Minute) {
			c.get()
		}
		if !slices.Equal(pauses, want) {
			t.Errorf("pauses of %v minutes, want %v", pauses, want)
		}
	})
}

func TestATimeoutKeepsTheServersNames(t *testing.T) {
	c := newFakeCluster()
	c.failures = map[string]error{"GetStatus": fmt.Errorf("%w: no metadata server answers at n1:7400: %w", block.ErrUnavailable, context.DeadlineExceeded)}
	if got := read[statusView](t, c.handler(t), "/api/status").Error; !strings.Contains(got, "n1:7400") {
		t.Errorf("the page says %q", got)
	}
}

func TestAnUnreachableClusterLeavesStaleData(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFakeCluster()
		c.status = &metapb.GetStatusResponse{Leader: "n1"}
		h := c.handler(t)
		fresh := read[statusView](t, h, "/api/status")

		c.status, c.delay = &metapb.GetStatusResponse{Leader: "n2"}, time.Hour
		time.Sleep(time.Minute)
		stale := read[statusView](t, h, "/api/status")
		if stale.Error != "no answer within 5s" || stale.value().Leader != "n1" || !stale.ReadAt.Equal(fresh.ReadAt) {
			t.Errorf("without an answer: %+v", stale)
		}

		c.delay = 0
		time.Sleep(paceLive.lifetime)
		if leader := data[statusView](t, h, "/api/status").Leader; leader != "n2" {
			t.Errorf("afterwards the leader is %s", leader)
		}
	})
}

func TestOneFailingCallLeavesTheOtherSections(t *testing.T) {
	c := newFakeCluster()
	v := c.addVolume("db")
	v.Integrity = &metapb.VolumeIntegrity{Running: &metapb.Scrub{}}
	c.failures["GetTraffic"] = fmt.Errorf("%w: an older release", block.ErrUnsupported)
	c.failures["GetRebalance"] = c.failures["GetTraffic"]
	h := c.handler(t)
	for _, path := range endpoints(v.Id) {
		fails := strings.Contains(path, "traffic") || strings.Contains(path, "activity")
		if answer := read[struct{}](t, h, path); strings.Contains(answer.Error, "an older release") != fails {
			t.Errorf("%s: error %q", path, answer.Error)
		}
	}
	if work := read[activityView](t, h, "/api/activity").value(); work.Moves != nil || len(work.Scrubs) != 1 {
		t.Errorf("background work: %+v", work)
	}
}

func TestADeletedVolumeIsNotShown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFakeCluster()
		h, path := c.handler(t), "/api/volumes/"+c.addVolume("db").Id
		data[detailsView](t, h, path)
		c.volumes = nil
		time.Sleep(time.Minute)
		if answer := read[detailsView](t, h, path); answer.Data != nil || !strings.Contains(answer.Error, "not found") {
			t.Errorf("got %+v", answer)
		}
	})
}

func TestOnlyRecentVolumesAreCached(t *testing.T) {
	caches := newCacheSet(t.Context(), paceLive, func(string) reader[int] { return nil })
	watched, abandoned := caches.cacheOf("watched"), caches.cacheOf("abandoned")
	for i := range 2 * maxOpenVolumes {
		caches.cacheOf(volumeID(i))
		if caches.cacheOf("watched") != watched {
			t.Fatal("a volume in use was evicted")
		}
	}
	if caches.cacheOf("abandoned") == abandoned || len(caches.recent) != maxOpenVolumes {
		t.Errorf("%d volumes are cached", len(caches.recent))
	}
}

// The browser gives up after 30 s.
func TestWithoutAQuorumNoEndpointWaitsForReadsInTurn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, path := range endpoints(volumeID(0)) {
			c := newFakeCluster()
			c.addVolume("db")
			c.nodes = []*metapb.Node{{Name: "n1", Up: true, Outdated: 1}}
			h := c.handler(t)
			get(h, path)
			time.Sleep(time.Hour)
			c.delay, c.delays = time.Hour, map[string]time.Duration{"GetStatus": -time.Hour}
			c.status = &metapb.GetStatusResponse{Causes: []*metapb.Cause{{Kind: "NoQuorum"}, {Object: "disk d1"}}}
			began, limit := time.Now(), paceListing.timeout
			if path == "/api/status" {
				limit = 0
			}
			get(h, path)
			if waited := time.Since(began); waited > limit {
				t.Errorf("%s took %v", path, waited)
			}
			time.Sleep(time.Minute) // for the reads that outlast the request
		}
	})
}

func TestAVolumeDoesNotWaitForTheListing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFakeCluster()
		c.delays = map[string]time.Duration{"ListVolumes with health": 10 * time.Second}
		h, path := c.handler(t), "/api/volumes/"+c.addVolume("db").Id
		for _, step := range []struct {
			health string
			pause  time.Duration
		}{{"unknown", 15 * time.Second}, {"healthy", time.Hour}, {"unknown", time.Minute}} {
			began := time.Now()
			if d := data[detailsView](t, h, path); d.Health != step.health || time.Since(began) > time.Second {
				t.Errorf("%s after %v, want %s", d.Health, time.Since(began), step.health)
			}
			time.Sleep(step.pause)
		}
	})
}
