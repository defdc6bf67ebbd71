package compat

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/checker"
)

// chunkSize is the unit of a backup, and in format 1 also that of its changes.
const chunkSize = 1 << 20

// level12 is the state of volumes and backups that a release stores from feature level 12 on. The
// checks of levels 10 and 11 compare its policies, its manifests and the position of its standby.
// TestReclaimedReplicaAndPermit covers the state that needs a drain or a stopped server.
type level12 struct {
	*populated
	assigned         *volume // waits for a claim
	displaced, bound *volume // the former and the present volume of a claim
	records          records
	clock            *metapb.ClockRecord

	repository string // began in format 1
	patched    *volume
	backups    []string       // ids of the backups of patched in that repository
	contents   []*checker.Log // of the backups
}

// populateLevel12 returns nil for an older release.
func (p *populated) populateLevel12(t *testing.T) *level12 {
	if p.level(t) < 12 {
		return nil
	}
	l := &level12{populated: p, repository: tempDir(t)}
	l.releasedCLI(t, "backup", "policy", "set", "--namespace", "shop", "--skip-temporary", "--expire-purged", "400d")
	l.changeClaims(t)
	l.patchBackup(t)
	p.all = append(p.all, l.assigned, l.displaced, l.bound, l.patched)
	l.records, l.clock = l.lasting(t), l.clockRecord(t)
	l.requireManifests(t, map[string]func(manifest) bool{
		"of format 2":           func(m manifest) bool { return m.Format == 2 && m.Position.Index > 0 },
		"of a displaced volume": func(m manifest) bool { return m.FormerClaim != "" },
		"of a bound volume":     func(m manifest) bool { return m.Claimed.Index > 0 && m.ClaimGiven && m.ClaimBound },
		"after an overwrite":    func(m manifest) bool { return m.OverwrittenFrom != "" },
	})
	return l
}

// changeClaims restores the volume of a claim over another, which then takes that claim.
func (l *level12) changeClaims(t *testing.T) {
	l.assigned = l.create(t, "assigned")
	l.assigned.write(t, l.servers[0], l.random, groupSize)
	l.releasedCLI(t, "volume", "assign", "assigned", "undo/assigned")

	l.displaced = l.createClaimed(t, "claims", "displaced")
	l.releasedCLI(t, "volume", "create", "bound", "--size", fmt.Sprint(volumeSize))
	l.bound = l.displaced.derive(t, "bound",
		"backup", "restore", l.displaced.backUp(t), "bound", "--target", serverTarget, "--in-place", "--discard")
	testkit.Succeeds(t, timeout, func() error { // as the CSI controller does
		v := l.bound.state(t).GetVolume()
		_, err := l.api.RecordClaim(bounded(t), &metapb.RecordClaimRequest{
			VolumeId: v.GetId(), Version: v.GetVersion(), Claim: &metapb.Claim{Namespace: "claims", Name: "displaced"},
			Uid: "uid", Temporary: true, Populator: "populator",
		})
		return err
	})
	l.displaced.backUp(t)
	l.bound.backUp(t)
}

// patchBackup leaves a backup of format 1, and one of format 2 that patches it.
func (l *level12) patchBackup(t *testing.T) {
	testkit.Check(t, os.WriteFile(filepath.Join(l.repository, "gabion-backup.json"), []byte(`{"format":1}`), 0o600))
	l.patched = l.create(t, "patched")
	l.patched.overwrite(t, l.servers[0], 0, 2*chunkSize)
	if full := l.addBackup(t, l.releasedCLI); full.Format != 1 {
		t.Fatalf("the backup %+v is not of format 1", full)
	}
	l.releasedCLI(t, "backup", "upgrade", "--target", l.repository)
	l.addPatch(t, l.releasedCLI)
}

func (l *level12) addBackup(t *testing.T, cli func(*testing.T, ...string) string) backupView {
	added := parseBackup(t, cli(t, "backup", "create", l.patched.name, "--target", l.repository, "-o", "json"))
	l.backups, l.contents = append(l.backups, added.ID), append(l.contents, l.patched.log.Cut(false))
	return added
}

// addPatch changes another block of the first chunk, and backs it up.
func (l *level12) addPatch(t *testing.T, cli func(*testing.T, ...string) string) {
	t.Helper()
	base := l.backups[len(l.backups)-1]
	l.patched.overwrite(t, l.servers[0], int64(len(l.backups))*chunkSize/4, blockSize)
	if added := l.addBackup(t, cli); added.Format != 2 || added.Base != base || added.Read >= chunkSize {
		t.Fatalf("the backup %+v is not a patch on %s", added, base)
	}
}

// lasting returns the records that restarts and handovers do not change.
func (l *level12) lasting(t *testing.T) records {
	list, err := l.api.ListVolumes(bounded(t), &metapb.ListVolumesRequest{Snapshots: true, SourceId: l.patched.uris.VolumeID()})
	testkit.Check(t, err)
	i := slices.IndexFunc(list.GetVolumes(), (*metapb.Volume).GetReleased)
	if i < 0 {
		t.Fatalf("the snapshot of the last backup is not released: %v", list)
	}
	all := records{"the released snapshot": l.lastingVolume(t, list.GetVolumes()[i].GetId())}
	for _, v := range []*volume{l.assigned, l.displaced, l.bound} {
		all[v.name] = l.lastingVolume(t, v.uris.VolumeID())
	}
	return all
}

// clockRecord reads the record from a metadata backup, because no other call returns it.
func (l *level12) clockRecord(t *testing.T) *metapb.ClockRecord {
	file := filepath.Join(tempDir(t), "metadata")
	l.releasedCLI(t, "metadata", "backup", file)
	_, view, err := metadata.DecodeBackup(testkit.Must(os.ReadFile(file)))
	if testkit.Check(t, err); view.Settings().GetClock() == nil {
		t.Fatal("the metadata has no clock record")
	}
	return view.Settings().GetClock()
}

// check verifies the state in a fully upgraded cluster, and continues to use it.
func (l *level12) check(t *testing.T) {
	if l == nil {
		return
	}
	l.lasting(t).requireEqual(t, l.records)
	if got := l.clockRecord(t); !proto.Equal(got, l.clock) && !l.clock.TickDue(time.Now()) {
		t.Errorf("the clock record is %v, want %v", got, l.clock)
	}
	l.assigned.attachCopy(t, l.rebind(t, l.assigned)).verifyAt(t, l.servers[0])

	// The new backup's link keeps the search from reading all records, so only the release's links
	// lead to the displaced volume.
	l.run(t, "backup", "create", l.bound.name, "--target", serverTarget)
	var found []manifest
	testkit.Check(t, json.Unmarshal([]byte(l.run(t, "backup", "list", "--volume", "claims/displaced", "--target", serverTarget, "-o", "json")), &found))
	if len(found) != 3 {
		t.Errorf("the claim has the backups %+v, want one of displaced and two of bound", found)
	}

	l.addPatch(t, l.run)
	l.restoreSeries(t, l.backups, l.contents, "--target", l.repository)
}

// A deleted volume has given up its replica on n3, whose server then stops with a permit. The new
// binary reads both from the Raft log and from a snapshot, and gives the volume its replica back.
func TestReclaimedReplicaAndPermit(t *testing.T) {
	eachReleaseInParallel(t, func(t *testing.T, released *build) {
		if !released.hasLevel12(t) {
			return
		}
		t.Run("log", func(t *testing.T) { reclaimAndPermit(t, released, inRaftLog) })
		t.Run("snapshot", func(t *testing.T) { reclaimAndPermit(t, released, inRaftSnapshot) })
	})
}

func reclaimAndPermit(t *testing.T, released *build, store raftStore) {
	c := newCluster(t, released, "--extent-size", fmt.Sprint(extentSize), "--initial-delete-retention", deleteRetention.String())
	n1, n2, n3 := c.servers[0], c.servers[1], c.servers[2]
	v := c.create(t, "deleted")
	v.write(t, n1, seeded(t), 2*groupSize)
	v.waitInSync(t)
	c.releasedCLI(t, "detach", v.name)
	c.releasedCLI(t, "volume", "delete", v.name)
	c.releasedCLI(t, "node", "drain", n3.Node)
	hasReplicas := func(n uint32) func() bool {
		return func() bool { return c.lastingVolume(t, v.uris.VolumeID()).GetPolicy().GetReplicas() == n }
	}
	testkit.Eventually(t, timeout, "a replica is reclaimed", hasReplicas(2))
	c.releasedCLI(t, "node", "drain", n3.Node, "--undo")

	want := &metapb.Departure{Stage: metapb.Departure_STOPPING, Kubernetes: true, Returns: true, Absence: int64(time.Hour)}
	_, err := c.api.SetDeparture(bounded(t), &metapb.SetDepartureRequest{Node: n3.Node, Departure: want})
	testkit.Check(t, err)
	testkit.Eventually(t, timeout, "n3 may stop", func() bool {
		r, err := c.api.PermitStop(bounded(t), &metapb.PermitStopRequest{Node: n3.Node, Returns: true})
		return err == nil && r.GetObstacle() == ""
	})
	want.Permitted = true
	testkit.Check(t, n3.Stop())
	if store == inRaftSnapshot {
		c.forceRaftSnapshot(t, n1, n2)
	}
	before := c.lastingVolume(t, v.uris.VolumeID())
	n1.Kill()
	n2.Kill()

	c.startCurrent(t, n1, n2)
	nodes, err := c.api.ListNodes(bounded(t), &metapb.ListNodesRequest{})
	testkit.Check(t, err)
	now := records{v.name: c.lastingVolume(t, v.uris.VolumeID())}
	for _, n := range nodes.GetNodes() {
		now[n.GetName()] = n.GetDeparture()
	}
	now.requireEqual(t, records{v.name: before, n3.Node: want})

	c.startCurrent(t, n3)
	c.run(t, "volume", "undelete", v.name)
	v = v.attachCopy(t, v.name)
	testkit.Eventually(t, timeout, "n3 has a replica again", hasReplicas(3))
	v.verify(t)
}
