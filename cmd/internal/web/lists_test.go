package web

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"math"
	"reflect"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/client/remote"
	"github.com/gabion-storage/gabion/raft/metapb"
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
			{ID: "old", Snapshot: backup.Snapshot{VolumeID: "deleted", ClaimNamespace: "shop", ClaimName: "orders", GroupSize: 2, GroupOmitted: 1}},
			{ID: "new", Snapshot: backup.Snapshot{VolumeID: manual.Id}},
		}}
		h := c.handler(t)
		if got := data[backupsView](t, h, "/api/volumes/"+manual.Id+"/backups"); got.Count != 1 || !slices.Equal(got.Awaited, []string{"slow"}) {
			t.Errorf("the panel has %+v", got)
		}
		if got := data[catalogView](t, h, "/api/backups?target=slow"); !got.ListedAt.IsZero() || !got.Listing || len(got.Targets) != 3 {
			t.Errorf("a slow target shows %+v", got)
		}
		if got := data[catalogView](t, h, "/api/backups").Rows; len(got) != 2 || !got[0].Exists || got[1].Exists {
			t.Errorf("the target has %+v", got)
		}
		if got := data[catalogView](t, h, "/api/backups?q=shop/orders").Rows; len(got) != 1 || !got[0].Partial || c.calls["offsite"] != 2 {
			t.Errorf("the search finds %+v, after %v", got, c.calls)
		}
		time.Sleep(4 * time.Minute)
		if got := data[backupsView](t, h, "/api/volumes/"+manual.Id+"/backups"); got.Count != 1 || len(got.Problems) != 1 {
			t.Errorf("after the slow target's timeout, the panel has %+v", got)
		}
		if data[catalogView](t, h, "/api/backups?target=slow").ListedAt.IsZero() {
			t.Error("the slow listing never ends")
		}
		if read[catalogView](t, newHandler(t.Context(), Config{Cluster: c, Target: "slow"}), "/api/backups?target=offsite").Error == "" {
			t.Error("--target does not confine the page")
		}
	})
}

func TestATargetIsListedAfterEachJob(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFakeCluster()
		c.backups, c.delays = map[string][]backup.Backup{"default": {{ID: "b"}}}, map[string]time.Duration{"default": time.Second}
		h := c.handler(t)
		for i, step := range []struct {
			surveyed bool
			failure  error
			pause    time.Duration
			listings int
		}{
			{listings: 1},
			{pause: time.Minute, listings: 1},
			{surveyed: true, pause: paceCatalog.lifetime, listings: 2},
			{surveyed: true, failure: block.ErrIO, pause: paceCatalog.lifetime, listings: 3},
			{pause: paceCatalog.lifetime, listings: 4}, // the repair
			{pause: listingReuse * time.Second, listings: 5},
		} {
			if step.surveyed {
				c.status = &metapb.GetStatusResponse{BackupsSurveyedAt: time.Now().UnixNano()}
			}
			c.failures["default"] = step.failure
			time.Sleep(step.pause)
			got := read[catalogView](t, h, "/api/backups")
			if c.calls["default"] != step.listings || (got.Error != "") != (step.failure != nil) || got.value().Matches != 1 {
				t.Fatalf("step %d: %d listings, want %d: %+v", i, c.calls["default"], step.listings, got)
			}
		}
	})
}

func TestADeletedVolumeMayNeedANewName(t *testing.T) {
	c := newFakeCluster()
	claim := &metapb.Claim{Namespace: "shop", Name: "orders"}
	waiting := c.addVolume("volume")
	waiting.Claim, waiting.Binding = claim, metapb.Volume_AWAITS_CLAIM
	c.snapshots = []*metapb.Volume{{Name: "snapshot", Source: &metapb.Source{}}}
	c.deleted = []*metapb.Volume{{Deletion: &metapb.Deletion{Name: "claim"}, Claim: claim}}
	for _, name := range []string{"volume", "snapshot", "free"} {
		c.deleted = append(c.deleted, &metapb.Volume{Deletion: &metapb.Deletion{Name: name}})
	}
	for _, row := range data[pageView[deletedRow]](t, c.handler(t), "/api/deleted").Rows {
		if row.Taken == (row.Name == "free") {
			t.Errorf("got %+v", row)
		}
	}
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

func TestAGroupThatLacksABackupIsNeverWhole(t *testing.T) {
	c := newFakeCluster()
	db, log := c.addVolume("db").Id, c.addVolume("log").Id
	member := func(group, volume string, state backup.State) backup.Backup {
		return backup.Backup{State: state, Snapshot: backup.Snapshot{VolumeID: volume, GroupID: group, GroupName: group, GroupSize: 2}}
	}
	c.backups = map[string][]backup.Backup{"default": {
		member("whole", db, backup.Finished), member("whole", log, backup.Finished),
		member("failed", db, backup.Finished), member("failed", log, backup.Unfinished),
		member("deleted", db, backup.Finished),
	}}
	h := c.handler(t)
	for group, partial := range map[string]bool{"whole": false, "failed": true, "deleted": true} {
		if got := data[catalogView](t, h, "/api/backups?q="+group).Rows; len(got) == 0 || got[len(got)-1].Partial != partial {
			t.Errorf("group %s has %+v", group, got)
		}
	}
	if panel := get(h, "/api/volumes/"+db+"/backups").Body.String(); strings.Count(panel, `"unchecked":true`) != 3 {
		t.Errorf("the panel vouches for members that it has not listed: %s", panel)
	}
}

func TestEventsOfADeletedVolumeHaveItsClaim(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFakeCluster()
		c.deleted = []*metapb.Volume{{Id: "v", Claim: &metapb.Claim{Namespace: "shop", Name: "orders"}}}
		c.events = []*metapb.EventGroup{{First: &metapb.Event{VolumeId: "v"}}}
		h := c.handler(t)
		for _, state := range []string{"deleted", "purged"} {
			if data[pageView[eventView]](t, h, "/api/events?q=shop/orders").Matches != 1 {
				t.Errorf("the event of a %s volume has no claim", state)
			}
			c.deleted = nil
			time.Sleep(time.Minute)
			get(h, "/api/backups") // renews the inventory
		}
		clear(c.calls)
		time.Sleep(time.Minute)
		if get(h, "/api/events"); len(c.calls) != 1 {
			t.Errorf("a history without a new volume causes the calls %v", c.calls)
		}
	})
}

func TestASlowListingStillYieldsClaims(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFakeCluster()
		v := c.addVolume("db")
		v.Claim = &metapb.Claim{Namespace: "shop", Name: "orders"}
		c.events = []*metapb.EventGroup{{First: &metapb.Event{VolumeId: v.Id}}}
		c.snapshots = []*metapb.Volume{{Source: &metapb.Source{VolumeId: v.Id, Group: &metapb.SnapshotGroup{Id: "g", Size: 1}}}}
		c.delay = 2 * listingTimeout
		for _, path := range []string{"/api/events?q=orders", "/api/groups?q=orders"} {
			h := c.handler(t)
			for want := range 2 { // the first answer does not wait
				if got := data[pageView[struct{}]](t, h, path).Matches; got != want {
					t.Errorf("%s has %d matches, want %d", path, got, want)
				}
				time.Sleep(time.Minute)
			}
		}
	})
}

func TestTargetsOutliveTheirVolumes(t *testing.T) {
	c := newFakeCluster()
	c.deleted = []*metapb.Volume{{Id: "v", Deletion: &metapb.Deletion{}, Policy: &metapb.Policy{BackupSchedule: "6h", BackupTarget: "attic"}}}
	c.policies = []*metapb.BackupPolicyUse{{Policy: &metapb.BackupPolicy{Settings: &metapb.Policy{BackupSchedule: "6h", BackupTarget: "offsite"}}}}
	c.backups = map[string][]backup.Backup{"attic": {{Snapshot: backup.Snapshot{VolumeID: "v"}}}}
	got := read[catalogView](t, c.handler(t), "/api/backups").value()
	if !slices.Equal(got.Targets, []string{"attic", "offsite", "default"}) || len(got.Rows) != 1 || got.Rows[0].Exists {
		t.Errorf("the view has %+v", got)
	}
}

func TestFindCopiesOnlyOnePage(t *testing.T) {
	all := make([]int, 10_000)
	for i := range all {
		all[i] = i
	}
	for _, matches := range []int{0, 1, pageSize, pageSize + 1, 2 * pageSize, len(all) - 1} {
		for _, page := range []int{1, 2, 3, math.MaxInt} {
			var got pageView[int]
			skip := len(all) - matches
			allocations := testing.AllocsPerRun(5, func() { got = find(all, page, func(i int) bool { return i >= skip }) })
			if allocations > 1 || !reflect.DeepEqual(got, paginate(all[skip:], page)) {
				t.Errorf("page %d of %d matches: %v allocations for %+v", page, matches, allocations, got)
			}
		}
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

func TestTenThousandDeletedVolumes(t *testing.T) {
	c := newFakeCluster()
	for i := range 10_000 {
		c.deleted = append(c.deleted, &metapb.Volume{
			Id: volumeID(1 + i), Claim: &metapb.Claim{Namespace: "shop", Name: fmt.Sprint("data-", i)},
			Deletion: &metapb.Deletion{Name: fmt.Sprint("pvc-", i), DeletedAt: int64(1 + i)},
		})
	}
	h := c.handler(t)
	for query, want := range map[string]struct {
		first   string
		matches int
	}{
		"": {"pvc-9999", 10_000}, "page=200": {"pvc-49", 10_000}, "q=shop/data-731": {"pvc-7319", 11}, "q=" + volumeID(8): {"pvc-7", 1},
	} {
		got := data[pageView[deletedRow]](t, h, "/api/deleted?"+query)
		if got.Matches != want.matches || len(got.Rows) != min(pageSize, want.matches) || got.Rows[0].Name != want.first {
			t.Errorf("%q: %d rows of %d, from %+v; want %+v", query, len(got.Rows), got.Matches, head(got.Rows, 1), want)
		}
	}
}

// paginate is the model of find. It returns a page of rows, or the last one if the list has shrunk.
func paginate[T any](rows []T, page int) pageView[T] {
	page = max(1, min(page, (len(rows)+pageSize-1)/pageSize))
	offset := (page - 1) * pageSize
	return pageView[T]{append([]T{}, head(rows[offset:], pageSize)...), page, offset, len(rows)}
}
