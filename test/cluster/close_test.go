package cluster_test

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// footprint is a server's resource usage.
type footprint struct{ descriptors, goroutines, volumeSeries int }

func footprintOf(t *testing.T, s *cluster.Server) footprint {
	t.Helper()
	files, err := cluster.Files(s.PID())
	testkit.Check(t, err)
	_, text, err := s.Get(t.Context(), "/metrics")
	testkit.Check(t, err)
	return footprint{files, int(metric(t, s, "go_goroutines")), strings.Count(text, "\ngabion_volume_")}
}

// near reports whether f is at most 10 % above start.
func (f footprint) near(start footprint) bool {
	return f.descriptors*10 <= start.descriptors*11 && f.goroutines*10 <= start.goroutines*11 && f.volumeSeries <= start.volumeSeries
}

// Within 60 s after 100 volumes are detached, every server holds about what it held before. The
// closed volumes can still be used, grown and rebuilt.
func TestDetachedVolumesClose(t *testing.T) {
	t.Parallel() // it mostly waits
	r := startWithVolume(t, "24MiB", rig.Spec{Flags: []string{"--rebuild-after", "10s"}})
	r.AwaitVoters(t)
	var start []footprint
	for _, s := range r.Servers {
		start = append(start, footprintOf(t, s))
	}
	var all []*volumeUser
	inOrder(t, []step{
		{"use and detach", func(t *testing.T) { // a step, so that its connections to the API end
			all = r.volumeUsers(t, 100)
			forAll(t, all, 8, (*volumeUser).connect)
			forAll(t, all, 8, func(v *volumeUser) error { return errors.Join(v.use(0), v.conn.disconnect()) })
			service := api(t, r.Servers[0])
			forAll(t, all, 8, func(v *volumeUser) error {
				_, err := service.Detach(t.Context(), &metapb.DetachRequest{Volume: &metapb.VolumeRef{Name: v.name}})
				return err
			})
		}},
		{"close", func(t *testing.T) { r.shrinkTo(t, start) }},
		{"reopen", func(t *testing.T) {
			r.readBack(t, all[0])
			cli(t, r.Servers[0], "volume", "resize", all[1].name, "--size", "2GiB")
			r.attachAll(t, all[2:3])
			cli(t, r.Servers[0], "detach", all[2].name, "--node", "host-"+all[2].name)
			service := api(t, r.Servers[0])
			for _, v := range all[4:] { // a status names only the first degraded volumes
				_, err := service.DeleteVolume(t.Context(), &metapb.DeleteVolumeRequest{Volume: &metapb.VolumeRef{Name: v.name}})
				testkit.Check(t, err)
			}
			testkit.Check(t, r.Servers[0].PurgeDeleted(t.Context()))
		}},
		{"rebuild", func(t *testing.T) { r.rebuildClosed(t, all[3]) }},
	})
}

func (r *racks) shrinkTo(t *testing.T, start []footprint) {
	detached := time.Now()
	poll := time.NewTicker(2 * time.Second)
	defer poll.Stop()
	var peak []footprint
	for _, s := range r.Servers {
		peak = append(peak, footprintOf(t, s))
	}
	for i, s := range r.Servers {
		now := footprintOf(t, s)
		for ; !now.near(start[i]) && time.Since(detached) < time.Minute; now = footprintOf(t, s) {
			<-poll.C
		}
		t.Logf("%s: %+v at the start, %v at the detach, %v after %v", s.Node, start[i], peak[i], now, time.Since(detached).Round(time.Second))
		if !now.near(start[i]) {
			t.Errorf("%s holds more than 110 %% of what it started with", s.Node)
		}
	}
}

// readBack attaches a closed volume again, and checks its data and its cache epoch.
func (r *racks) readBack(t *testing.T, v *volumeUser) {
	t.Helper()
	r.attachAll(t, []*volumeUser{v})
	testkit.Check(t, v.connect())
	testkit.Check(t, errors.Join(v.verify(0), v.conn.disconnect()))
	if epoch := show(t, r.Servers[0], v.name).CacheEpoch; epoch != 1 {
		t.Errorf("volume %s has cache epoch %d", v.name, epoch)
	}
}

// storedOn reports whether a server's disk has the block that use wrote at offset 0.
func (v *volumeUser) storedOn(s *cluster.Server) bool {
	f, err := os.Open(filepath.Join(s.Disks[0], "volumes", v.uris.VolumeID(), "head.img"))
	if err != nil {
		return false
	}
	defer f.Close()
	got := make([]byte, 4096)
	_, err = f.ReadAt(got, 0)
	return err == nil && slices.Equal(got, v.content())
}

// rebuildClosed kills the server of one replica of a closed volume, and adds an empty one.
func (r *racks) rebuildClosed(t *testing.T, v *volumeUser) {
	r.Servers[2].Kill()
	service := api(t, r.Servers[0])
	testkit.Eventually(t, time.Minute, "the closed volume is reported as degraded", func() bool {
		status, err := service.GetStatus(t.Context(), &metapb.GetStatusRequest{})
		return err == nil && slices.ContainsFunc(status.Conditions, func(c *metapb.Condition) bool {
			return c.Object == "volume "+v.name && strings.HasPrefix(c.Problem, "It is degraded: disk")
		})
	})
	spare := r.AddUnlisted(t, cluster.Options{Rack: "r3"})
	testkit.Eventually(t, time.Minute, "the replica is rebuilt", func() bool { return v.storedOn(spare) })
	r.readBack(t, v)
}

// A disk comes back without its replica of a closed volume. It is resynced with no client's help.
func TestClosedVolumeIsRepaired(t *testing.T) {
	t.Parallel() // it mostly waits
	r := startWithVolume(t, "24MiB", rig.Spec{})
	v := r.volumeUsers(t, 1)[0]
	testkit.Check(t, v.connect())
	testkit.Check(t, errors.Join(v.use(0), v.conn.disconnect()))
	cli(t, r.Servers[0], "detach", v.name, "--node", "host-"+v.name)
	testkit.Eventually(t, time.Minute, "the volume is closed", func() bool {
		return slices.ContainsFunc(r.Servers, func(s *cluster.Server) bool { return strings.Contains(s.Log(), "because it is idle") })
	})
	victim := r.Servers[slices.IndexFunc(r.Servers, func(s *cluster.Server) bool { return !strings.Contains(s.Log(), "volume opened") })]
	victim.Kill()
	testkit.Check(t, os.RemoveAll(filepath.Join(victim.Disks[0], "volumes", v.uris.VolumeID())))
	ready(t, victim)
	testkit.Eventually(t, time.Minute, fmt.Sprint(victim.Node, " has the replica again"), func() bool { return v.storedOn(victim) })
}
