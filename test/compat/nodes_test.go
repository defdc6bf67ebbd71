package compat

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// A node that lost its data directory under a release without readmission returns after the upgrade
// of the others.
func TestReadmissionAcrossAnUpgrade(t *testing.T) {
	released := level10Release(t)
	released.binary.get(t)
	current.binary.get(t)
	t.Parallel()
	c := newCluster(t, released, "--extent-size", fmt.Sprint(extentSize))
	n1, n2, n3 := c.servers[0], c.servers[1], c.servers[2]
	v := c.create(t, "v", "--replicas", "3")
	v.write(t, n1, seeded(t), groupSize)
	testkit.Check(t, errors.Join(n3.Stop(), os.RemoveAll(filepath.Join(n3.Dir, "data")), n2.Stop(), n1.Stop()))

	c.startCurrent(t, n1, n2)
	c.run(t, "node", "readmit", "n3")
	c.startCurrent(t, n3)
	c.waitReady(t)
	v.verify(t)
}

// outage is a released cluster in the middle of several repairs: n3 is erased and awaits its
// readmission, and n2 awaits a new disk.
type outage struct {
	*testCluster
	spared, stranded *volume // a schedule group; stranded has its only replica on n3
	partial          *metapb.ScheduledJob
	oldDisk          string // its id
}

// The records of nodes, disks and settings from feature level 11 survive a crash and an upgrade,
// and the new binary finishes the repairs that the release began.
func TestNodeRecords(t *testing.T) {
	eachReleaseInParallel(t, func(t *testing.T, released *build) {
		if !released.hasLevel11(t) {
			return
		}
		// Both clusters wait for the same minute of their schedules.
		inLog, inSnapshot := beginOutage(t, released), beginOutage(t, released)
		inLog.beginRepairs(t)
		inSnapshot.beginRepairs(t)
		t.Run("log", inLog.upgradeAndRepair)
		inSnapshot.forceRaftSnapshot(t, inSnapshot.servers[:2]...)
		t.Run("snapshot", inSnapshot.upgradeAndRepair)
	})
}

func beginOutage(t *testing.T, released *build) *outage {
	o := &outage{testCluster: newCluster(t, released, "--extent-size", fmt.Sprint(extentSize), "--initial-delete-retention", deleteRetention.String())}
	random, n1, n3 := seeded(t), o.servers[0], o.servers[2]
	o.releaseDisk(t)
	o.spared = o.create(t, "spared", "--schedule-group", "pair")
	o.stranded = o.create(t, "stranded", "--schedule-group", "pair", "--replicas", "1", "--access", "rack", "--rack", n3.Rack)
	o.spared.write(t, n1, random, groupSize)
	o.stranded.write(t, n3, random, groupSize)
	o.releasedCLI(t, "volume", "create", "unused", "--size", fmt.Sprint(volumeSize), "--backup-policy", "none")

	testkit.Check(t, n3.Stop())
	n3.Flags = append(slices.Clone(n3.Flags), "--default-replicas", "2")
	testkit.Check(t, n3.Start(t.Context()))
	testkit.Eventually(t, timeout, "the default has changed", func() bool { return o.settings(t).GetDefaultReplicas() == 2 })
	o.waitReady(t)
	testkit.Check(t, errors.Join(n3.Stop(), os.RemoveAll(filepath.Join(n3.Dir, "data"))))
	o.releasedCLI(t, "backup", "policy", "set", "--schedule", "* * * * *", "--target", serverTarget)
	return o
}

// releaseDisk adds a disk to n2, and begins to swap it.
func (o *outage) releaseDisk(t *testing.T) {
	disk, err := o.api.AddDisk(bounded(t), &metapb.AddDiskRequest{Node: "n2", Path: tempDir(t)})
	testkit.Check(t, err)
	o.oldDisk = disk.GetId()
	o.swapUntil(t, "", metapb.SwapProgress_RELEASED)
}

func (o *outage) swapUntil(t *testing.T, newPath string, want metapb.SwapProgress_Stage) {
	t.Helper()
	testkit.Succeeds(t, timeout, func() error {
		p, err := o.api.SwapDisk(bounded(t), &metapb.SwapDiskRequest{Disk: o.oldDisk, Path: newPath})
		if err == nil && p.GetStage() != want {
			return fmt.Errorf("the swap is at %v, want %v", p, want)
		}
		return err
	})
}

func (o *outage) beginRepairs(t *testing.T) {
	o.spared.waitBackedUp(t, "* * * * *")
	o.releasedCLI(t, "backup", "policy", "set", "--schedule", "366d")
	o.partial = o.spared.waitBackedUp(t, "366d")
	o.releasedCLI(t, "maintenance", "start", "--for", "1h")
	o.releasedCLI(t, "maintenance", "start", "n2", "--for", "2h")
	o.releasedCLI(t, "node", "readmit", "n3")
	// `gabion node vacate` stores the same, but would wait for stranded to move.
	_, err := o.api.SetDeparture(bounded(t), &metapb.SetDepartureRequest{Node: "n3", Departure: &metapb.Departure{Stage: metapb.Departure_STOPPING}})
	testkit.Check(t, err)
}

func (o *outage) settings(t *testing.T) *metapb.GetStatusResponse {
	status, err := o.api.GetStatus(bounded(t), &metapb.GetStatusRequest{})
	testkit.Check(t, err)
	return &metapb.GetStatusResponse{DefaultReplicas: status.GetDefaultReplicas(), DeleteRetention: status.GetDeleteRetention()}
}

// lasting returns the records that a restart of n1 and n2 does not change.
func (o *outage) lasting(t *testing.T) records {
	group := o.state(t, &metapb.VolumeRef{Id: o.partial.GetSnapshotId()}).GetVolume().GetSource().GetGroup()
	all := records{"the settings": o.settings(t), "the partial group": group}
	nodes, err := o.api.ListNodes(bounded(t), &metapb.ListNodesRequest{})
	testkit.Check(t, err)
	for _, n := range nodes.GetNodes() {
		all[n.GetName()] = &metapb.Node{Departure: n.GetDeparture(), Readmission: n.GetReadmission(), MaintenanceUntil: n.GetMaintenanceUntil()}
	}
	disks, err := o.api.ListDisks(bounded(t), &metapb.ListDisksRequest{})
	testkit.Check(t, err)
	for _, d := range disks.GetDisks() {
		all["disk "+d.GetId()] = &metapb.Disk{Location: d.GetLocation(), Removed: d.GetRemoved(), Swapping: d.GetSwapping()}
	}
	if !slices.ContainsFunc(disks.GetDisks(), (*metapb.Disk).GetSwapping) {
		t.Errorf("no disk awaits its successor: %v", disks)
	}
	return all
}

func (o *outage) upgradeAndRepair(t *testing.T) {
	n1, n2, n3 := o.servers[0], o.servers[1], o.servers[2]
	released := o.lasting(t)
	n1.Kill()
	n2.Kill()
	n1.Flags, n3.Flags = n2.Flags, n2.Flags // now only the metadata has the settings
	o.startCurrent(t, n1, n2)
	o.lasting(t).requireEqual(t, released)
	if list := o.listManifests(t); len(list) == 0 || list[0].GroupOmitted != 1 {
		t.Errorf("the backups are %+v, want those of a group that omits one volume", list)
	}

	o.startCurrent(t, n3)
	o.waitReady(t)
	o.spared.verify(t)
	o.stranded.verify(t)
	o.run(t, "volume", "create", "unused", "--size", fmt.Sprint(volumeSize), "--backup-policy", "none") // matches the former default
	o.swapUntil(t, tempDir(t), metapb.SwapProgress_DONE)
}
