package compat

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const deleteRetention = 36 * time.Hour

// level11 is the state of volumes that a release stores from feature level 11 on. TestNodeRecords
// covers the state of nodes and disks, which a restart of their server changes.
type level11 struct {
	*populated
	chains *chains

	preallocated                *volume
	deleted, unclaimed, rebound *volume
	covered                     *volume // by the backup policy of its namespace
	overwritten                 *volume // by a restore in place
	ungrouped                   *volume // a snapshot whose group was dissolved

	records   records
	manifests []manifest
}

// records holds parts of the metadata, by their description.
type records map[string]proto.Message

func (r records) requireEqual(t *testing.T, released records) {
	t.Helper()
	for name, want := range released {
		if !proto.Equal(r[name], want) {
			t.Errorf("the record of %s is\n%v, want\n%v", name, r[name], want)
		}
	}
}

// manifest is what levels 11 and 12 add to the manifest of a backup.
type manifest struct {
	ID              string `json:"id"`
	VolumeName      string `json:"volume_name"`
	Schedule        string `json:"schedule"`
	VolumeCreatedAt string `json:"volume_created_at"`
	RestoredFrom    string `json:"restored_from"`
	ClonedFrom      string `json:"cloned_from"`
	GroupOmitted    int    `json:"group_omitted"`

	Format          int      `json:"format"`
	Position        position `json:"position"`
	Claimed         position `json:"claimed"`
	ClaimGiven      bool     `json:"claim_given"`
	ClaimBound      bool     `json:"claim_bound"`
	FormerClaim     string   `json:"former_claim"`
	OverwrittenFrom string   `json:"overwritten_from"`
}

type position struct{ Epoch, Index uint64 }

// listManifests has the servers read the backups in serverTarget.
func (c *testCluster) listManifests(t *testing.T) (list []manifest) {
	testkit.Check(t, json.Unmarshal([]byte(c.releasedCLI(t, "backup", "list", "--target", serverTarget, "-o", "json")), &list))
	for i := range list {
		list[i].Format = max(list[i].Format, 1) // a CLI before 0.5.0 does not print it
	}
	return list
}

// requireManifests fails unless serverTarget has each kind of backup. It returns all manifests.
func (c *testCluster) requireManifests(t *testing.T, kinds map[string]func(manifest) bool) []manifest {
	t.Helper()
	list := c.listManifests(t)
	for what, has := range kinds {
		if !slices.ContainsFunc(list, has) {
			t.Fatalf("there is no backup %s: %+v", what, list)
		}
	}
	return list
}

// backUp returns the id of a new backup in serverTarget.
func (v *volume) backUp(t *testing.T) string {
	return parseBackup(t, v.cluster.releasedCLI(t, "backup", "create", v.name, "--target", serverTarget, "-o", "json")).ID
}

// populateLevel11 returns nil for an older release. The caller must also call finish.
func (p *populated) populateLevel11(t *testing.T) *level11 {
	if p.level(t) < 11 {
		return nil
	}
	l := &level11{populated: p}
	l.setBackupPolicies(t)
	l.preallocate(t)
	l.chains = p.createChains(t, p.random)
	l.deleteVolumes(t)
	l.restoreInPlace(t)
	l.dissolveGroup(t)
	p.all = append(p.all, l.preallocated, l.covered, l.overwritten, l.ungrouped)
	return l
}

// createClaimed creates and writes a volume that has a claim of the same name.
func (p *populated) createClaimed(t *testing.T, namespace, name string) *volume {
	_, err := p.api.CreateVolume(bounded(t), &metapb.CreateVolumeRequest{
		Name: name, Size: volumeSize, Claim: &metapb.Claim{Namespace: namespace, Name: name},
	})
	testkit.Check(t, err)
	v := p.attachEmpty(t, name)
	v.write(t, p.servers[0], p.random, groupSize)
	return v
}

func (l *level11) setBackupPolicies(t *testing.T) {
	l.covered = l.createClaimed(t, "shop", "covered")
	l.releasedCLI(t, "volume", "set", "covered", "--backup-keep-daily", "9", "--backup-keep-weekly", "8", "--backup-keep-monthly", "7")
	l.releasedCLI(t, "backup", "policy", "set", "--schedule", "none")
	l.releasedCLI(t, "backup", "policy", "set", "--namespace", "shop", "--schedule", "* * * * *", "--target", serverTarget,
		"--keep", "5", "--keep-daily", "4", "--keep-weekly", "3", "--keep-monthly", "2")
	l.releasedCLI(t, "backup", "policy", "set", "--namespace", "ci", "--schedule", "none")
	l.releasedCLI(t, "backup", "policy", "delete", "--namespace", "ci")
}

// preallocate also takes a snapshot, whose log then has records of preallocated zeros.
func (l *level11) preallocate(t *testing.T) {
	l.preallocated = l.create(t, "preallocated", "--preallocate", "--backup-policy", "none")
	l.preallocated.write(t, l.servers[0], l.random, groupSize)
	l.waitPreallocated(t)
	l.all = append(l.all, l.preallocated.snapshot(t, "preallocated-snapshot"))
	l.preallocated.write(t, l.servers[0], l.random, 2*groupSize)
}

func (l *level11) waitPreallocated(t *testing.T) {
	t.Helper()
	testkit.Succeeds(t, timeout, func() error {
		if p := l.preallocated.state(t).GetPreallocation(); p.GetReady() != 3*volumeSize {
			return fmt.Errorf("the preallocation is at %v", p)
		}
		return nil
	})
}

// deleteVolumes leaves a volume at each step from its deletion back to its claim.
func (l *level11) deleteVolumes(t *testing.T) {
	deleted := func(name string) *volume {
		v := l.createClaimed(t, "undo", name)
		l.releasedCLI(t, "detach", name)
		l.releasedCLI(t, "volume", "delete", name)
		return v
	}
	l.deleted, l.unclaimed, l.rebound = deleted("deleted"), deleted("unclaimed"), deleted("rebound")
	l.releasedCLI(t, "volume", "undelete", l.unclaimed.name)
	l.releasedCLI(t, "volume", "undelete", l.rebound.name)
	l.rebind(t, l.rebound)
}

// rebind gives a waiting volume to its claim, as the CSI controller does, and returns its name.
func (c *testCluster) rebind(t *testing.T, v *volume) string {
	r, err := c.api.RebindVolume(bounded(t), &metapb.RebindVolumeRequest{
		Claim: &metapb.Claim{Namespace: "undo", Name: v.name}, Name: "pvc-" + v.name,
	})
	testkit.Check(t, err)
	return r.GetName()
}

// restoreInPlace also backs up a clone and a restored volume, whose manifests name their origins.
func (l *level11) restoreInPlace(t *testing.T) {
	restore := []string{"backup", "restore", l.clone.backUp(t), "overwritten", "--target", serverTarget}
	old := l.clone.derive(t, "overwritten", restore...)
	old.write(t, l.servers[0], l.random, volumeSize)
	old.backUp(t)
	l.releasedCLI(t, "detach", old.name)
	l.overwritten = l.clone.derive(t, old.name, append(restore, "--in-place")...)
	l.all = append(l.all, old.attachCopy(t, old.state(t).GetVolume().GetOverwrite().GetSnapshotName()))
}

func (l *level11) dissolveGroup(t *testing.T) {
	l.releasedCLI(t, "snapshot", "group", "create", "monday", l.overwritten.name, l.preallocated.name)
	_, err := l.api.DeleteVolume(bounded(t), &metapb.DeleteVolumeRequest{
		Volume: &metapb.VolumeRef{Name: "monday-" + l.preallocated.name}, DissolveGroup: true,
	})
	testkit.Check(t, err)
	l.ungrouped = l.overwritten.attachCopy(t, "monday-"+l.overwritten.name)
}

// waitBackedUp waits until a scheduled backup has succeeded and the next one is planned by the
// given schedule. It returns the last job.
func (v *volume) waitBackedUp(t *testing.T, schedule string) (last *metapb.ScheduledJob) {
	t.Helper()
	testkit.Succeeds(t, 2*timeout, func() error {
		s := v.state(t).GetVolume().GetSchedules().GetBackup()
		if last = s.GetLast(); last == nil || s.GetRunning() != nil || s.GetTiming().GetSchedule() != schedule {
			return fmt.Errorf("the backup schedule of %s is %v", v.name, s)
		}
		return nil
	})
	return last
}

// finish waits for the policy's backup, postpones the next one by a year, and records the state.
func (l *level11) finish(t *testing.T) {
	if l == nil {
		return
	}
	l.covered.waitBackedUp(t, "* * * * *")
	l.releasedCLI(t, "backup", "policy", "set", "--namespace", "shop", "--schedule", "366d", "--adopt")
	l.covered.waitBackedUp(t, "366d")
	if s := l.covered.state(t).GetVolume().GetSchedules().GetBackup(); s.GetAdoptedBy() == 0 {
		t.Fatalf("the policy has not adopted the backups: %v", s)
	}
	l.records = l.lasting(t)
	l.manifests = l.requireManifests(t, map[string]func(manifest) bool{
		"by a policy":          func(m manifest) bool { return strings.Contains(m.Schedule, "/namespace/") },
		"of a clone":           func(m manifest) bool { return m.ClonedFrom != "" && m.VolumeCreatedAt != "" },
		"of a restored volume": func(m manifest) bool { return m.RestoredFrom != "" },
	})
}

// lasting returns the records that restarts and handovers do not change.
func (l *level11) lasting(t *testing.T) records {
	policies, err := l.api.ListBackupPolicies(bounded(t), &metapb.ListBackupPoliciesRequest{})
	testkit.Check(t, err)
	for _, use := range policies.GetPolicies() {
		use.Volumes = 0 // the tests add volumes
	}
	all := records{"the backup policies": policies}
	for _, of := range []*volume{l.preallocated, l.deleted, l.unclaimed, l.rebound, l.covered, l.overwritten, l.ungrouped} {
		all[of.name] = l.lastingVolume(t, of.uris.VolumeID())
	}
	return all
}

// lastingVolume returns the lasting fields of a volume, which may be deleted.
func (c *testCluster) lastingVolume(t *testing.T, id string) *metapb.Volume {
	r, err := c.api.GetVolume(bounded(t), &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: id}, OrDeleted: true})
	testkit.Check(t, err)
	v := r.GetVolume()
	return &metapb.Volume{
		Name: v.GetName(), Claim: v.GetClaim(), Policy: v.GetPolicy(), Source: v.GetSource(), Schedules: v.GetSchedules(),
		Deletion: v.GetDeletion(), Binding: v.GetBinding(), Overwrite: v.GetOverwrite(), Load: v.GetLoad(),
		ClaimState: v.GetClaimState(), Created: v.GetCreated(), Restorations: v.GetRestorations(), Released: v.GetReleased(),
	}
}

// check verifies the state in a fully upgraded cluster, and continues to use it.
func (l *level11) check(t *testing.T) {
	if l == nil {
		return
	}
	l.lasting(t).requireEqual(t, l.records)
	got := slices.DeleteFunc(l.listManifests(t), func(m manifest) bool { return m.VolumeName == scheduledVolume })
	if !slices.Equal(got, l.manifests) {
		t.Errorf("the backups are\n%+v, want\n%+v", got, l.manifests)
	}
	l.chains.check(t)
	l.waitPreallocated(t)

	l.run(t, "volume", "undelete", l.deleted.name)
	for _, v := range []*volume{l.deleted, l.unclaimed, l.rebound} {
		v.attachCopy(t, l.rebind(t, v)).verify(t)
	}
	l.run(t, "backup", "restore", l.covered.waitBackedUp(t, "366d").GetBackupId(), "loaded-covered", "--target", serverTarget)
	l.covered.attachCopy(t, "loaded-covered").verifyAt(t, l.servers[0])
}
