package cluster_test

import (
	"slices"
	"syscall"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// foundWithin tells a failure that is found in seconds from one that waits for a timeout of 30 s.
const foundWithin = 20 * time.Second

func killServer(c *saturated) error      { return c.Servers[2].Signal(syscall.SIGKILL) }
func freezeServer(c *saturated) error    { return c.Servers[2].Signal(syscall.SIGSTOP) }
func partitionServer(c *saturated) error { return c.Servers[2].In.Cut() }
func hangDisk(c *saturated) error        { return c.disks[2].Hang() }

func TestKilledOnFullLinks(t *testing.T) { findsFailure(t, (*saturated).slowLinks, killServer) }
func TestFrozenOnFullLinks(t *testing.T) { findsFailure(t, (*saturated).slowLinks, freezeServer) }
func TestPartitionedOnFullLinks(t *testing.T) {
	findsFailure(t, (*saturated).slowLinks, partitionServer)
}
func TestHungDiskOnFullLinks(t *testing.T) { findsFailure(t, (*saturated).slowLinks, hangDisk) }
func TestKilledOnFullDisks(t *testing.T)   { findsFailure(t, (*saturated).slowDisks, killServer) }
func TestFrozenOnFullDisks(t *testing.T)   { findsFailure(t, (*saturated).slowDisks, freezeServer) }
func TestPartitionedOnFullDisks(t *testing.T) {
	findsFailure(t, (*saturated).slowDisks, partitionServer)
}
func TestHungDiskOnFullDisks(t *testing.T) { findsFailure(t, (*saturated).slowDisks, hangDisk) }

// findsFailure breaks n3 under overload. It is a secondary of four volumes, which must mark it out,
// and the primary of two, which must move. The other servers keep their replicas and volumes.
func findsFailure(t *testing.T, slowDown func(*saturated, *testing.T), fail func(*saturated) error) {
	saturate(t, func(c *saturated) {
		n1, n3 := c.Servers[0], c.Servers[2]
		c.add(t, 4, 16*mib, n1, n1)
		c.add(t, 2, 16*mib, n3, n1)
		before, service := c.settle(t), api(t, n1)
		show := func(v *loadedVolume) (*metapb.GetVolumeResponse, error) {
			return service.GetVolume(t.Context(), &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Name: v.name}})
		}
		lost := testkit.Must(service.ListDisks(t.Context(), &metapb.ListDisksRequest{})).GetDisks()
		lost = slices.DeleteFunc(lost, func(d *metapb.Disk) bool { return d.GetNode() != n3.Node })
		slowDown(c, t)
		c.startLoad(t, bulk(13))
		c.awaitWrites(t, 1)
		before.keptRoles(t)

		testkit.Check(t, fail(c))
		began, waiting := time.Now(), slices.Clone(c.volumes)
		testkit.Eventually(t, longestWait, "every volume gives up n3", func() bool {
			waiting = slices.DeleteFunc(waiting, func(v *loadedVolume) bool {
				state, err := show(v)
				found := !slices.ContainsFunc(state.GetReplicas(), func(m *metapb.Replica) bool {
					return m.GetDiskId() == lost[0].GetId() && m.GetState() == metapb.Replica_IN
				})
				if v.primary == n3 {
					found = state.GetGrant().GetNode() != n3.Node
				}
				if err != nil || !found {
					return false
				}
				report, took := t.Logf, time.Since(began)
				if took > foundWithin {
					report = t.Errorf
				}
				report("%s, with its primary on %s, gave up n3 after %v", v.name, v.primary.Node, took)
				return true
			})
			return len(waiting) == 0
		})
		c.drain(t)
		t.Logf("all requests ended %v after the failure", time.Since(began))
		for _, e := range c.upsets(t)[before.events:] {
			if e.Disk != "" && e.Disk != lost[0].GetId() && e.Type == metadata.MemberLeft {
				t.Errorf("%s lost a working replica: %s", e.Volume, e.Message)
			}
		}
		for _, v := range c.volumes {
			if now := testkit.Must(show(v)).GetGrant().GetNode(); v.primary != n3 && now != v.primary.Node {
				t.Errorf("the primary of %s has moved to %s", v.name, now)
			}
		}
		_ = n3.Signal(syscall.SIGKILL) // it must not return during the comparison
		c.verify(t, c.Servers[:2]...)
	})
}
