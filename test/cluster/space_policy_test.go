package cluster_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/csi/controller"
	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/csi/driver/drivertest"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// policyShown holds the fields of `volume show -o json` that tell how far a policy is in effect.
type policyShown struct {
	Replicas     int
	Durability   string
	WantedPolicy *struct{} `json:"wanted_policy"`
	Move         *struct{}
	Members      []struct {
		DiskID      string `json:"disk_id"`
		Rack, State string
	}
}

// awaitPolicy waits until a volume's policy is in effect, with its replicas in sync, and ok holds.
func awaitPolicy(t *testing.T, s *cluster.Server, name string, ok func(policyShown) bool) {
	t.Helper()
	defer func() {
		if t.Failed() {
			t.Log(cli(t, s, "volume", "show", name))
		}
	}()
	testkit.Eventually(t, time.Minute, "volume "+name+" has converged", func() bool {
		var v policyShown
		testkit.Check(t, json.Unmarshal([]byte(cli(t, s, "volume", "show", name, "-o", "json")), &v))
		for _, m := range v.Members {
			if m.State != "in" {
				return false
			}
		}
		return v.WantedPolicy == nil && v.Move == nil && len(v.Members) == v.Replicas && ok(v)
	})
}

func hasPolicy(replicas int, durability string) func(policyShown) bool {
	return func(v policyShown) bool { return v.Replicas == replicas && v.Durability == durability }
}

// The data of these tests spans two extent groups.
const policyDataFrom, policyDataTo = 62 * mib, 66 * mib

// rewriteVerified keeps overwriting the data, whose seed is 0, and checks each piece before it
// does. The returned function stops it and returns the last seed.
func rewriteVerified(t *testing.T, r *raw) (stop func() uint64) {
	ctx, cancel := context.WithCancel(t.Context())
	var seed uint64
	rewrite := func() error {
		for got := make([]byte, mib); ctx.Err() == nil; seed++ {
			for off := int64(policyDataFrom); off < policyDataTo; off += mib {
				if err := errors.Join(r.read(off, got), r.write(off, noise(seed+1, off, mib))); err != nil {
					return err
				}
				if !bytes.Equal(got, noise(seed, off, mib)) {
					return fmt.Errorf("wrong data at %d MiB in pass %d", off/mib, seed)
				}
			}
		}
		return r.flush()
	}
	done := make(chan error, 1)
	go func() { done <- rewrite() }()
	return func() uint64 {
		cancel()
		testkit.Check(t, <-done)
		return seed
	}
}

func TestPolicyChangesUnderWrites(t *testing.T) {
	t.Parallel()
	c := &site{rig.Start(t, siteSpec(3, rig.SmallestXFS, rig.SmallestXFS))}
	s := c.Servers[0]
	disks, err := api(t, s).ListDisks(t.Context(), &metapb.ListDisksRequest{})
	testkit.Check(t, err)
	fast := map[string]bool{}
	for _, d := range disks.Disks {
		kind := "slow"
		if slices.ContainsFunc(c.Servers, func(s *cluster.Server) bool { return s.Disks[1] == d.Path }) {
			kind, fast[d.Id] = "fast", true
		}
		cli(t, s, "disk", "set", d.Id, "--type", kind)
	}
	r := connect(t, s, volume(t, s, "db", "128MiB", "--replicas", "1", "--type", "slow"))
	writeNoise(t, r, 0, policyDataFrom, policyDataTo)
	cli(t, s, "snapshot", "create", "db", "before")
	stop := rewriteVerified(t, r)
	set := func(flags ...string) string { return cli(t, s, append([]string{"volume", "set", "db"}, flags...)...) }

	mentions(t, set("--replicas", "3"), "stays write-through", "background")
	awaitPolicy(t, s, "db", hasPolicy(3, "write-through"))
	set("--replicas", "2", "--durability", "flush")
	awaitPolicy(t, s, "db", hasPolicy(2, "flush"))
	set("--type", "fast")
	for _, name := range []string{"db", "before"} {
		awaitPolicy(t, s, name, func(v policyShown) bool {
			return v.Replicas == 2 && fast[v.Members[0].DiskID] && fast[v.Members[1].DiskID]
		})
	}
	mentions(t, set("--replicas", "1"), "durability write-through", "--durability flush overrides")
	awaitPolicy(t, s, "db", hasPolicy(1, "write-through"))

	verifyNoise(t, r, stop(), policyDataFrom, policyDataTo)
	verifyOriginalData(t, s, "before")
	testkit.Eventually(t, time.Minute, "the slow disks are empty", func() bool {
		return !slices.ContainsFunc(c.Servers, func(s *cluster.Server) bool { return used(t, s.Disks[0]+"/volumes") > mib })
	})
	c.awaitHealthy(t)
}

func verifyOriginalData(t *testing.T, s *cluster.Server, name string) {
	t.Helper()
	u, err := s.Attach(t.Context(), name)
	testkit.Check(t, err)
	verifyNoise(t, connect(t, s, u), 0, policyDataFrom, policyDataTo)
}

// A snapshot with one replica is restored into the stock class, and into a class of another rack.
func TestRestoreConvergesToItsClass(t *testing.T) {
	t.Parallel()
	c := &site{rig.Start(t, siteSpec(3, rig.SmallestXFS))}
	s, ctx := c.Servers[0], t.Context()
	u := volume(t, s, "db", "128MiB", "--replicas", "1", "--access", "rack", "--rack", "r3")
	writeNoise(t, connect(t, s, u), 0, policyDataFrom, policyDataTo)
	metadata, err := client.Dial([]string{s.MetadataAddress()})
	testkit.Check(t, err)
	defer metadata.Close()
	csi := controller.New(metadata)
	snapshot, err := csi.CreateSnapshot(ctx, &csispec.CreateSnapshotRequest{Name: "backup", SourceVolumeId: u.VolumeID()})
	testkit.Check(t, err)
	restore := func(name string, class map[string]string) *csispec.Volume {
		out, err := csi.CreateVolume(ctx, &csispec.CreateVolumeRequest{
			Name: name, Parameters: class, CapacityRange: &csispec.CapacityRange{RequiredBytes: 128 * mib},
			AccessibilityRequirements: &csispec.TopologyRequirement{Preferred: []*csispec.Topology{{Segments: map[string]string{driver.TopologyRack: "r2"}}}},
			VolumeContentSource: &csispec.VolumeContentSource{Type: &csispec.VolumeContentSource_Snapshot{
				Snapshot: &csispec.VolumeContentSource_SnapshotSource{SnapshotId: snapshot.Snapshot.SnapshotId}}},
			VolumeCapabilities: []*csispec.VolumeCapability{{
				AccessType: &csispec.VolumeCapability_Block{Block: &csispec.VolumeCapability_BlockVolume{}},
				AccessMode: &csispec.VolumeCapability_AccessMode{Mode: csispec.VolumeCapability_AccessMode_SINGLE_NODE_WRITER}}},
		})
		testkit.Check(t, err)
		return out.Volume
	}
	abnormal := func(v *csispec.Volume) bool {
		out, err := csi.ControllerGetVolume(ctx, &csispec.ControllerGetVolumeRequest{VolumeId: v.VolumeId})
		testkit.Check(t, err)
		abnormal, _, _ := drivertest.Condition(out.Status)
		return abnormal
	}

	cli(t, s, "rebalance", "pause")
	stock, local := restore("stock", nil), restore("local", map[string]string{"replicas": "1", "access": "rack"})
	if stock.AccessibleTopology != nil || local.AccessibleTopology[0].Segments[driver.TopologyRack] != "r2" || restore("stock", nil).VolumeId != stock.VolumeId {
		t.Errorf("wrong topology, or a retry returned another volume: %v, %v", stock, local)
	}
	if !abnormal(stock) || !abnormal(local) {
		t.Errorf("abnormal before they converge: %t, %t", abnormal(stock), abnormal(local))
	}
	mentions(t, cli(t, s, "volume", "show", "stock"), "changing to", "replicas 3", "degraded")
	mentions(t, cli(t, s, "volume", "list"), "1->3")
	asAdvised(t, s, adviceOf(t, s, "PolicyChange", "is paused"), "rebalance resume")

	awaitPolicy(t, s, "stock", hasPolicy(3, "flush"))
	awaitPolicy(t, s, "local", func(v policyShown) bool { return v.Members[0].Rack == "r2" })
	testkit.Eventually(t, time.Minute, "both are normal", func() bool { return !abnormal(stock) && !abnormal(local) })
	c.AwaitVoters(t)
	c.Servers[2].Kill() // it had the only replica of the snapshot
	verifyOriginalData(t, s, "stock")
	verifyOriginalData(t, s, "local")
}
