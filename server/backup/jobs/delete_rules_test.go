package jobs

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/client/remote"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestDeletionRespectsTheMinimumAge(t *testing.T) {
	now := time.Unix(1e9, 0)
	old, young := now.Add(-time.Hour), now.Add(1-time.Hour)
	for name, c := range map[string]struct {
		minAge  time.Duration
		backup  backup.Backup
		refusal string
	}{
		"old":                 {time.Hour, backup.Backup{State: backup.Finished, StartedAt: old, FinishedAt: old}, ""},
		"finished recently":   {time.Hour, backup.Backup{State: backup.Finished, StartedAt: old, FinishedAt: young}, "is younger"},
		"the clock went back": {time.Hour, backup.Backup{State: backup.Finished, StartedAt: young, FinishedAt: old}, "is younger"},
		"taken recently":      {time.Hour, backup.Backup{State: backup.Finished, TakenAt: young, StartedAt: old, FinishedAt: old}, "is younger"},
		"unfinished":          {time.Hour, backup.Backup{State: backup.Unfinished, StartedAt: young}, ""},
		"unreadable":          {time.Hour, backup.Backup{State: backup.Unreadable}, "may be younger"},
		"no minimum":          {0, backup.Backup{State: backup.Unreadable}, ""},
	} {
		if err := (Target{MinAge: c.minAge}).checkAge(c.backup, AgeIn(metadata.New().View(), now)); (err == nil) != (c.refusal == "") || !strings.Contains(fmt.Sprint(err), c.refusal) {
			t.Errorf("%s: got %v, want %q", name, err, c.refusal)
		}
	}
}

func TestDeletionRules(t *testing.T) {
	const controller = remote.CSIBackupPrefix
	ours := block.NewUUID().String()
	for name, c := range map[string]struct {
		caller, cluster, snapshot string
		minAge                    time.Duration
		load                      *metapb.Load // of a volume; ID stands for the backup
		err                       error
		says                      string
	}{
		"an operator":                     {cluster: "other"},
		"an operator, too early":          {cluster: ours, minAge: time.Hour, err: block.ErrPrecondition},
		"an operator, late enough":        {cluster: ours, minAge: time.Nanosecond},
		"the controller":                  {caller: controller, cluster: ours, snapshot: csiSnapshotPrefix},
		"the controller, another cluster": {caller: controller, cluster: "other", snapshot: csiSnapshotPrefix, err: block.ErrPermission, says: "deletionPolicy: Retain"},
		"the controller, a manual backup": {caller: controller, cluster: ours, err: block.ErrPermission, says: "--target offsite`"},
		"the same, too early":             {caller: controller, cluster: ours, minAge: time.Hour, err: block.ErrPermission, says: "the target's credentials"},
		"the cluster restores it":         {cluster: ours, load: &metapb.Load{Target: "offsite", Backup: "ID"}, err: block.ErrInUse},
		"a client restores it":            {cluster: ours, load: &metapb.Load{Origin: "backup ID"}, err: block.ErrInUse},
		"a client restores it in place":   {cluster: ours, load: &metapb.Load{Origin: "backup ID in place"}, err: block.ErrInUse},
		"a client restores another":       {cluster: ours, load: &metapb.Load{Origin: "backup other"}},
	} {
		t.Run(name, func(t *testing.T) {
			target := openIn(t, t.TempDir())
			about := backup.Snapshot{ClusterID: c.cluster, VolumeID: "v", SnapshotID: "s", SnapshotName: c.snapshot + "s", Size: 4096, BlockSize: 4096}
			id := testkit.Must(target.Create(t.Context(), about, ones{}, backup.CreateOptions{})).ID
			if c.load != nil {
				c.load.Backup, c.load.Origin = strings.ReplaceAll(c.load.Backup, "ID", id), strings.ReplaceAll(c.load.Origin, "ID", id)
			}
			s := quietServer()
			s.View, target.MinAge = clusterWithLoad(t, ours, c.load).View, c.minAge
			err := s.execute(t.Context(), target, deletion(c.caller+id), discard)
			if _, gone := target.Get(t.Context(), id); !errors.Is(err, c.err) || !strings.Contains(fmt.Sprint(err), c.says) || (gone != nil) != (c.err == nil) {
				t.Errorf("got %v, want %v with %q; afterwards: %v", err, c.err, c.says, gone)
			}
		})
	}
}

func clusterWithLoad(t *testing.T, id string, load *metapb.Load) *metadata.State {
	state, cluster := metadata.New(), &metapb.InitCluster{ClusterId: id, ExtentSize: block.DefaultExtentSize, DefaultReplicas: 1}
	for i, c := range []*metapb.Command{
		{Kind: &metapb.Command_InitCluster{InitCluster: cluster}},
		{Kind: &metapb.Command_PutNode{PutNode: &metapb.PutNode{
			Node:  &metapb.Node{Name: "n1", Rack: "r1", Process: block.NewUUID().String(), FeatureLevel: metadata.Level},
			Disks: []*metapb.Disk{{Id: block.NewUUID().String(), Capacity: 1 << 40, State: metapb.Disk_ONLINE}},
		}}},
		{Kind: &metapb.Command_CreateVolume{CreateVolume: &metapb.CreateVolume{
			Id: block.NewUUID().String(), Name: "copy", Size: 1 << 20, Policy: new(metapb.Policy).WithDefaults(cluster), Load: load,
		}}},
	} {
		c.Level = metadata.Level
		testkit.Check(t, state.Apply(uint64(i+1), c).Err)
	}
	return state
}

// Only a backup that the listings also show as unfinished is exempt from the minimum age.
func TestDeletionOfAnUnfinishedBackup(t *testing.T) {
	for name, c := range map[string]struct {
		change func(manifest string) error
		want   error
	}{
		"it is unfinished":               {os.Remove, nil},
		"the target denies its manifest": {func(string) error { return nil }, block.ErrPrecondition},
		"the listings lack it too": {func(manifest string) error { // they do not follow a link
			dir, aside := filepath.Dir(manifest), filepath.Join(t.TempDir(), "aside")
			return errors.Join(os.Rename(dir, aside), os.Symlink(aside, dir))
		}, block.ErrUnavailable},
	} {
		dir := t.TempDir()
		direct, _ := backUpInto(t, dir, "c")
		about := backup.Snapshot{ClusterID: "c", VolumeID: "v", SnapshotID: "later", TakenAt: time.Unix(1e9, 0), Size: 4096, BlockSize: 4096}
		id := testkit.Must(direct.Create(t.Context(), about, ones{}, backup.CreateOptions{})).ID
		manifest := "backups/" + strings.Replace(id, "-", "/", 1) + ".manifest"
		testkit.Check(t, os.Remove(filepath.Join(dir, filepath.Dir(manifest), "summary"))) // its copy would repair the manifest
		testkit.Check(t, c.change(filepath.Join(dir, manifest)))
		guarded := Target{MinAge: time.Hour, Repository: asBucket(t, dir, func(key string) bool { return key == manifest })}
		err := quietServer().execute(t.Context(), guarded, deletion(id), discard)
		_, gone := os.Stat(filepath.Join(dir, strings.TrimSuffix(manifest, "manifest")+"start"))
		if !errors.Is(err, c.want) || (gone != nil) != (c.want == nil) {
			t.Errorf("%s: got %v, want %v; afterwards: %v", name, err, c.want, gone)
		}
	}
}
