package web

import (
	"context"
	"encoding/json"
	"io"
	"reflect"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/backup/remote"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

type backupStream struct {
	grpc.ClientStream
	left []backup.Backup
}

func (s *backupStream) Recv() (*metapb.BackupJobUpdate, error) {
	if len(s.left) == 0 {
		return nil, io.EOF
	}
	record, err := json.Marshal(s.left[0])
	s.left = s.left[1:]
	return &metapb.BackupJobUpdate{Backup: record}, err
}

func (c *fakeCluster) RunBackupJob(ctx context.Context, in *metapb.BackupJob, _ ...grpc.CallOption) (grpc.ServerStreamingClient[metapb.BackupJobUpdate], error) {
	all, ok := c.backups[in.Target]
	if !ok {
		return nil, block.ErrNotFound
	}
	id := strings.TrimPrefix(in.GetList().GetVolume(), remote.VolumeIDPrefix)
	all = slices.DeleteFunc(slices.Clone(all), func(b backup.Backup) bool { return !remote.Matches(b, id) })
	return &backupStream{left: all}, c.call(ctx, in.Target)
}

func TestBackupsInTheServersTargets(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFakeCluster()
		manual := c.addVolume("manual")
		for _, target := range []string{"offsite", "slow"} {
			c.addVolume(target).Schedules = &metapb.Schedules{Backup: &metapb.ScheduleState{Target: target}}
		}
		c.delays = map[string]time.Duration{"slow": time.Minute}
		c.backups = map[string][]backup.Backup{"slow": nil, "offsite": {
			{ID: "old", Snapshot: backup.Snapshot{VolumeID: "deleted", ClaimNamespace: "shop", ClaimName: "orders", GroupOmitted: 1}},
			{ID: "new", Snapshot: backup.Snapshot{VolumeID: manual.Id}},
		}}
		h := c.handler(t)
		if got := data[backupsView](t, h, "/api/volumes/"+manual.Id+"/backups"); got.Count != 1 || len(got.Problems) != 1 {
			t.Errorf("the panel has %+v", got)
		}
		if got := data[catalogView](t, h, "/api/backups?target=slow"); !got.ListedAt.IsZero() || len(got.Targets) != 3 {
			t.Errorf("a slow target shows %+v", got)
		}
		if got := data[catalogView](t, h, "/api/backups").Rows; len(got) != 2 || !got[0].Exists || got[1].Exists {
			t.Errorf("the target has %+v", got)
		}
		time.Sleep(4 * time.Minute)
		if got := data[catalogView](t, h, "/api/backups?q=shop/orders").Rows; len(got) != 1 || !got[0].Partial || c.calls["offsite"] != 2 {
			t.Errorf("the search finds %+v, after %v", got, c.calls)
		}
		if data[catalogView](t, h, "/api/backups?target=slow").ListedAt.IsZero() {
			t.Error("the slow listing never ends")
		}
		if read[catalogView](t, newHandler(t.Context(), Config{Cluster: c, Target: "slow"}), "/api/backups?target=offsite").Error == "" {
			t.Error("--target does not confine the page")
		}
	})
}

func TestPartialGroup(t *testing.T) {
	c := newFakeCluster()
	v := c.addVolume("db")
	v.Claim = &metapb.Claim{Namespace: "shop", Name: "orders"}
	group := &metapb.SnapshotGroup{Id: "g", Size: 2, Omitted: []string{"log"}}
	c.snapshots = []*metapb.Volume{{Id: "s", Source: &metapb.Source{VolumeId: v.Id, Group: group}}}
	want := []groupRow{{ID: "g", Members: []groupMember{{"s", "shop/orders"}}, Count: 1, Omitted: group.Omitted, Size: 2}}
	if got := data[pageView[groupRow]](t, c.handler(t), "/api/groups?q=orders").Rows; !reflect.DeepEqual(got, want) {
		t.Errorf("groups %+v", got)
	}
}

func TestShareNamesItsExporter(t *testing.T) {
	got := viewShare(&metapb.Volume{Share: &metapb.Share{}}, []*metapb.Attachment{
		{Node: "a", NfsClient: true}, {Node: "b", NfsClient: true, ReadOnly: true}, {Node: "a"}, {Node: "former", Revoking: true},
	})
	if !reflect.DeepEqual(got, &shareView{true, "a", []string{"b"}}) {
		t.Errorf("share %+v", got)
	}
}
