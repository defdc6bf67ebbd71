package compat

import (
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
)

// imageForm is how a disk stores a replica. Snapshots are logged from feature level 11.
type imageForm string

const (
	noImage     imageForm = "absent"
	plainImage  imageForm = "plain"
	loggedImage imageForm = "logged"
)

// snapshotForm returns the form of the snapshots that a cluster of this build takes.
func (b *build) snapshotForm(t *testing.T) imageForm {
	if b.hasLevel11(t) {
		return loggedImage
	}
	return plainImage
}

func formOn(s *cluster.Server, volumeID string) imageForm {
	dir := filepath.Join(s.Disks[0], "volumes", volumeID)
	if _, err := os.Stat(filepath.Join(dir, "head.img")); err == nil {
		return plainImage
	}
	if _, err := os.Stat(dir); err == nil {
		return loggedImage
	}
	return noImage
}

// requireSnapshot fails unless v has a snapshot of some form on n1.
func (v *volume) requireSnapshot(t *testing.T, want imageForm) {
	t.Helper()
	list, err := v.cluster.api.ListVolumes(bounded(t), &metapb.ListVolumesRequest{Snapshots: true, SourceId: v.uris.VolumeID()})
	testkit.Check(t, err)
	if !slices.ContainsFunc(list.GetVolumes(), func(s *metapb.Volume) bool { return formOn(v.cluster.servers[0], s.GetId()) == want }) {
		t.Errorf("%s has no %s snapshot: %v", v.name, want, list)
	}
}

// deleteReleasedSnapshot gives the release's snapshot a logged sibling, deletes it, and verifies its
// relatives.
func (p *populated) deleteReleasedSnapshot(t *testing.T, restored *volume) {
	sibling := p.flush.snapshot(t, "sibling")
	p.flush.requireSnapshot(t, loggedImage)
	p.flush.write(t, p.servers[0], p.random, volumeSize)
	p.snapshot.verifyAt(t, p.servers[0])
	p.releasedCLI(t, "detach", p.snapshot.name)
	p.releasedCLI(t, "snapshot", "delete", p.snapshot.name)
	for _, s := range p.servers {
		testkit.Eventually(t, timeout, "the snapshot has left "+s.Node, func() bool { return formOn(s, p.snapshot.uris.VolumeID()) == noImage })
	}
	for _, v := range []*volume{p.flush, sibling, p.clone, restored} {
		v.verify(t)
	}
}
