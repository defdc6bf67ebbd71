package web

import (
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
)

func TestVolumesAreSearchedSortedAndPaged(t *testing.T) {
	c := newFakeCluster()
	for i := range 10_000 {
		c.addVolume(fmt.Sprintf("v%04d", i))
	}
	c.volumes[7].Claim = &metapb.Claim{Namespace: "shop", Name: "Orders"}
	c.health[volumeID(10)].Restorability = &metapb.Restorability{State: metapb.Restorability_RESTORABLE, TakenAt: 1}
	c.volumes[8].Size, c.volumes[9].Used = 2<<30, 1
	c.health[volumeID(5000)].State, c.health[volumeID(5000)].Primary = metapb.VolumeHealth_DEGRADED, "n2"
	c.health[volumeID(9000)].State = metapb.VolumeHealth_BLOCKED
	c.attachments[volumeID(9999)] = []*metapb.Attachment{{VolumeId: volumeID(9999), Node: "worker"}}
	h := c.handler(t)

	for _, test := range []struct {
		query, first string
		matches      int
	}{
		{"", "v0007", 10_000}, // by its claim
		{"page=3", "v0100", 10_000},
		{"page=9223372036854775807", "v9950", 10_000},
		{"q=V99", "v9900", 100},
		{"q=shop/orders", "v0007", 1},
		{"q=worker+v99", "v9999", 1},
		{"q=n2", "v5000", 1},
		{"q=" + volumeID(42)[:8], "v0042", 1},
		{"q=db", "", 0}, // every id contains it
		{"q=.*", "", 0},
		{"health=degraded", "v5000", 1},
		{"health=degraded&q=v9", "", 0},
		{"order=desc", "v9999", 10_000},
		{"sort=health", "v9000", 10_000},
		{"sort=size&order=desc", "v0008", 10_000},
		{"sort=used&order=desc", "v0009", 10_000},
		{"sort=primary&order=desc", "v5000", 10_000},
		{"sort=consumer&order=desc", "v9999", 10_000},
		{"sort=claim&order=desc", "v0007", 10_000},
		{"sort=backup&order=desc", "v0010", 10_000},
	} {
		page, first := data[volumesView](t, h, "/api/volumes?"+test.query), ""
		if len(page.Rows) > 0 {
			first = page.Rows[0].Name
		}
		if first != test.first || page.Matches != test.matches || len(page.Rows) != min(test.matches, pageSize) {
			t.Errorf("%q: %d rows of %d from %q, want %d from %q", test.query, len(page.Rows), page.Matches, first, test.matches, test.first)
		}
	}
	counts := data[volumesView](t, h, "/api/volumes?q=v5&health=degraded").Counts
	if !maps.Equal(counts, map[string]int{"healthy": 999, "degraded": 1}) {
		t.Errorf("counts %v", counts)
	}
}

func TestMalformedRequestsAreExplained(t *testing.T) {
	h := newFakeCluster().handler(t)
	for path, want := range map[string]string{
		"/api/volumes?page=0": "page", "/api/events?page=x": "page", "/api/volumes?sort=age": "sort", "/api/volumes?order=up": "order",
		"/api/volumes?health=fine": "health", "/api/volumes?q=" + strings.Repeat("x", maxSearch+1): "256",
		"/api/volumes/db": "volume id", "/api/volumes/db/backups": "volume id", "/api/traffic?volume=db": "volume id",
	} {
		if w := get(h, path); w.Code != http.StatusBadRequest || !strings.Contains(w.Body.String(), want) {
			t.Errorf("%.40s: status %d, %s", path, w.Code, w.Body)
		}
	}
}

func FuzzVolumeQuery(f *testing.F) {
	f.Add("q=a+B&health=healthy&sort=claim&order=desc&page=2")
	f.Add("page=9223372036854775807&q=%ff")
	rows := slices.Repeat([]*volumeRow{{Health: "healthy", text: "a b"}, {Health: "blocked"}}, pageSize+1)
	f.Fuzz(func(t *testing.T, text string) {
		values, _ := url.ParseQuery(text)
		q, err := parseVolumeQuery(values)
		if err != nil {
			return
		}
		page := q.apply(rows, serversView{})
		if len(page.Rows) != min(pageSize, page.Matches-page.Offset) || page.Matches > 0 && len(page.Rows) == 0 {
			t.Errorf("%d rows at %d of %d", len(page.Rows), page.Offset, page.Matches)
		}
	})
}

func TestDetailsOfAVolume(t *testing.T) {
	c := newFakeCluster()
	v := c.addVolume("db")
	c.health[v.Id].State = metapb.VolumeHealth_DEGRADED
	v.Policy.BackupSchedule = "6h"
	v.Schedules = &metapb.Schedules{Backup: &metapb.ScheduleState{Missed: true, Last: &metapb.ScheduledJob{Name: "snap", BackupId: "b1"}}}
	v.Integrity = &metapb.VolumeIntegrity{Last: &metapb.Scrub{Lost: 1, Conflicts: 2}}
	c.replicas = []*metapb.Replica{{State: metapb.Replica_IN}, {State: metapb.Replica_IN}, {State: metapb.Replica_OUT}}
	c.places = []*metapb.Place{{Used: 1}, {Used: 2, Unreachable: true}, {Used: 4}}
	for i := range listingPage + 1 {
		c.snapshots = append(c.snapshots, &metapb.Volume{Name: fmt.Sprint(i), CreatedAt: int64(i), Source: &metapb.Source{VolumeId: v.Id}})
	}

	d := data[detailsView](t, c.handler(t), "/api/volumes/"+v.Id)
	states := view.All(func(r replicaView) string { return r.Summary }, d.Replicas)
	if d.Health != "degraded" || d.Used != 7 || !slices.Equal(states, []string{"in sync", "unreachable", "out of sync"}) {
		t.Errorf("health %s, used %d, replicas %q", d.Health, d.Used, states)
	}
	if len(d.Snapshots) != maxSnapshots || d.SnapshotCount != listingPage+1 || d.Snapshots[0].Name != fmt.Sprint(listingPage) {
		t.Errorf("%d of %d snapshots, from %+v", len(d.Snapshots), d.SnapshotCount, d.Snapshots[0])
	}
	if d.SnapshotSchedule != nil || *d.BackupSchedule != (scheduleView{Schedule: "6h", Overdue: true, Last: "b1"}) {
		t.Errorf("schedules %+v and %+v", d.SnapshotSchedule, d.BackupSchedule)
	}
	if d.Scrub != nil || d.LastScrub.Lost+d.LastScrub.Conflicts != 3 {
		t.Errorf("scrubs %+v and %+v", d.Scrub, d.LastScrub)
	}
}

func TestBackupsNeedAWorkingTarget(t *testing.T) {
	c, path := newFakeCluster(), "/api/volumes/"+volumeID(0)+"/backups"
	c.addVolume("db")
	// listed returns the answer once no listing is running.
	listed := func(config Config) (got backupsView) {
		h := newHandler(t.Context(), config)
		testkit.Succeeds(t, time.Minute, func() error {
			if got = data[backupsView](t, h, path); got.Awaited != nil {
				return fmt.Errorf("%q are not listed", got.Awaited)
			}
			return nil
		})
		return got
	}
	if got := listed(Config{Cluster: c}); got.Targets != nil || got.Problems != nil {
		t.Errorf("without a target: %+v", got)
	}
	config := Config{Cluster: c, Backups: backup.Target{URL: t.TempDir(), Init: true}}
	if got := listed(config); got.Problems == nil {
		t.Errorf("a target without a repository: %+v", got)
	}
	if _, err := backup.OpenOrCreate(t.Context(), config.Backups); err != nil {
		t.Fatal(err)
	}
	if got := listed(config); got.Targets == nil {
		t.Errorf("the repository is not listed: %+v", got)
	}
}

func TestVolumesAreFoundByTheirReplicas(t *testing.T) {
	c := newFakeCluster()
	c.nodes = []*metapb.Node{{Name: "n2", Rack: "a"}, {Name: "n20", Rack: "b"}}
	c.disks = []*metapb.Disk{{Id: "d1", Node: "n2", Path: "/x"}, {Id: "d2", Node: "n2", Path: "/y"}, {Id: "d3", Node: "n20", Path: "/x"}}
	for _, d := range c.disks {
		c.health[c.addVolume("on-"+d.Id).Id].DiskIds = []string{d.Id}
	}
	c.volumes[0].Schedules = &metapb.Schedules{Backup: &metapb.ScheduleState{Failure: &metapb.ScheduleFailure{}}}
	h := c.handler(t)
	for query, want := range map[string]int{"on=node+n2": 2, "on=rack+b": 1, "on=disk+n2:/y": 1, "on=node+n3": 0, "q=n20": 1, "q=backups+fail": 1} {
		if got := data[volumesView](t, h, "/api/volumes?"+query).Matches; got != want {
			t.Errorf("%s finds %d volumes, want %d", query, got, want)
		}
	}
}

func TestRowShowsFailingBackups(t *testing.T) {
	for _, failure := range []*metapb.ScheduleFailure{nil, {}} {
		v := &metapb.Volume{Schedules: &metapb.Schedules{Backup: &metapb.ScheduleState{Failure: failure}}}
		if row := viewRow(v, nil, nil); row.BackupsFail != (failure != nil) {
			t.Errorf("got %+v", row)
		}
	}
}
