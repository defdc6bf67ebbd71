package web

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
)

func TestStatusShowsTheFirstCauses(t *testing.T) {
	c := newFakeCluster()
	if s := data[statusView](t, c.handler(t), "/api/status"); s.Verdict != "healthy" || s.Causes == nil {
		t.Errorf("without problems: %+v", s)
	}

	c.disks = []*metapb.Disk{{Id: "d1", Node: "n1", Path: "/mnt/a"}}
	causes := slices.Repeat([]*metapb.Cause{{Object: "volume v"}}, 1000)
	c.status = &metapb.GetStatusResponse{Causes: slices.Insert(causes, 0, &metapb.Cause{Error: true, Object: "disk d1"})}
	s := data[statusView](t, c.handler(t), "/api/status")
	if s.Verdict != "error" || s.Problems != 1001 || len(s.Causes) != maxCauses || s.Causes[0].Object != "disk n1:/mnt/a" {
		t.Errorf("with many causes: %s, %d of %d problems, first %+v", s.Verdict, len(s.Causes), s.Problems, s.Causes[0])
	}

	c.status.Causes = []*metapb.Cause{{Kind: "NodeDown", Object: "node n2", Volumes: 1000}}
	s = data[statusView](t, c.handler(t), "/api/status")
	if s.Verdict != "warning" || s.Problems != 1 || s.Causes[0].Volumes != 1000 {
		t.Errorf("with causes: %+v", s)
	}
}

func TestStatesOfServersAndDisks(t *testing.T) {
	const online = metapb.Disk_ONLINE
	for _, test := range []struct {
		node *metapb.Node
		disk *metapb.Disk
		want string
	}{
		{&metapb.Node{Up: true}, &metapb.Disk{State: online}, "up online"},
		{&metapb.Node{Up: true}, &metapb.Disk{State: metapb.Disk_FULL}, "up full"},
		{&metapb.Node{Outdated: 1}, &metapb.Disk{State: online}, "down unreachable"},
		{&metapb.Node{}, &metapb.Disk{State: online, Lost: true}, "down lost"},
		{&metapb.Node{Up: true, Outdated: 1}, &metapb.Disk{State: online}, "resyncing online"},
		{&metapb.Node{Up: true, Outdated: 1}, &metapb.Disk{State: metapb.Disk_FAILED}, "up failed"},
		{&metapb.Node{Up: true, Outdated: 1}, &metapb.Disk{State: online, Impairment: metapb.Disk_UNREACHABLE}, "unreachable unreachable"},
		{&metapb.Node{Up: true}, &metapb.Disk{State: online, Drained: true, ExtentGroups: 1}, "draining draining"},
		{&metapb.Node{Up: true}, &metapb.Disk{State: online, Drained: true}, "drained drained"},
		{&metapb.Node{Up: true, Cordoned: true}, &metapb.Disk{State: online}, "cordoned online"},
	} {
		c := newFakeCluster()
		test.node.Name, test.disk.Node, test.disk.Capacity, test.disk.Available = "n1", "n1", 10, 3
		c.nodes, c.disks = []*metapb.Node{test.node}, []*metapb.Disk{test.disk}
		s := data[serversView](t, c.handler(t), "/api/servers").Servers[0]
		if got := s.State + " " + s.Disks[0].State; got != test.want || s.Disks[0].Used != 7 {
			t.Errorf("got %s with %d bytes used, want %s", got, s.Disks[0].Used, test.want)
		}
	}
}

func TestProgressOfAResync(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFakeCluster()
		c.status = &metapb.GetStatusResponse{Causes: []*metapb.Cause{{Kind: "Resync", Object: "node n1", SecondsLeft: new(int64(9))}}}
		h := c.handler(t)
		var got [][2]int64
		for _, outdated := range []int64{10, 4, 0, 2} {
			c.nodes = []*metapb.Node{{Name: "n1", Up: true, Outdated: outdated}}
			for _, task := range data[activityView](t, h, "/api/activity").Resyncs {
				got = append(got, [2]int64{task.Done, task.Total})
				if task.SecondsLeft == nil {
					t.Error("the time left is missing")
				}
			}
			time.Sleep(2 * time.Second)
		}
		if want := [][2]int64{{0, 10}, {6, 10}, {0, 2}}; !slices.Equal(got, want) {
			t.Errorf("progress %v, want %v", got, want)
		}
	})
}

func TestProgressOfMovesAndScrubs(t *testing.T) {
	c := newFakeCluster()
	c.disks = []*metapb.Disk{{Id: "d2", Node: "n2", Path: "/b"}}
	move := &metapb.Transfer{VolumeName: "db", ToDisk: "d2", Reason: metapb.Move_REBUILD, State: metapb.Transfer_RUNNING, BytesDone: 1, BytesLeft: 2}
	c.rebalance = &metapb.GetRebalanceResponse{BytesDone: 10, BytesLeft: 30, Running: 100, Transfers: slices.Repeat([]*metapb.Transfer{move}, 100)}
	for range 10 {
		c.addVolume("db").Integrity = &metapb.VolumeIntegrity{Running: &metapb.Scrub{BytesDone: 3, BytesTotal: 4}}
	}
	work := data[activityView](t, c.handler(t), "/api/activity")
	want := taskView{Kind: "rebuild", Name: "db", To: "n2:/b", Done: 1, Total: 3}
	if m := work.Moves; m.Kind != "rebuild" || m.Done != 10 || m.Total != 40 || len(m.Transfers) != maxTasks || m.Transfers[0] != want {
		t.Errorf("moves %+v", m)
	}
	if work.ScrubCount != 10 || len(work.Scrubs) != maxTasks || work.Scrubs[0].Done != 3 {
		t.Errorf("%d scrubs: %+v", work.ScrubCount, work.Scrubs)
	}
}

func TestTrafficKeepsFiveMinutes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFakeCluster()
		writes := func(n float64) *metapb.Traffic { return &metapb.Traffic{Writes: &metapb.Rates{Requests: n}} }
		c.traffic = &metapb.GetTrafficResponse{Volumes: []*metapb.VolumeTraffic{{VolumeId: volumeID(0), Traffic: writes(7)}}}
		h := c.handler(t)
		var samples []sampleView
		for minute := range 10 {
			c.traffic.Total = writes(float64(minute))
			samples = data[trafficView](t, h, "/api/traffic").Samples
			time.Sleep(time.Minute)
		}
		if got := view.All(func(s sampleView) float64 { return s.Writes.IOPS }, samples); !slices.Equal(got, []float64{4, 5, 6, 7, 8, 9}) {
			t.Errorf("samples %v", got)
		}
		for id, want := range map[string]float64{volumeID(0): 7, volumeID(1): 0} {
			if got := data[trafficView](t, h, "/api/traffic?volume="+id).Samples[0].Writes.IOPS; got != want {
				t.Errorf("volume %s has %v IOPS, want %v", id, got, want)
			}
		}
	})
}

func TestEventsAreNewestFirstAndSearchable(t *testing.T) {
	c := newFakeCluster()
	c.events = []*metapb.EventGroup{{First: &metapb.Event{Type: "NodeDown", Node: "n2"}, Count: 1}}
	for i := range int64(100) {
		c.events = append(c.events, &metapb.EventGroup{First: &metapb.Event{Type: "MemberLeft", Node: "n2"}, Count: i})
	}
	h := c.handler(t)
	if all := data[pageView[eventView]](t, h, "/api/events"); all.Matches != 101 || len(all.Rows) != pageSize || all.Rows[0].Count != 99 {
		t.Errorf("%d of %d events, from %+v", len(all.Rows), all.Matches, all.Rows[0])
	}
	if found := data[pageView[eventView]](t, h, "/api/events?q=n2+down").Rows; len(found) != 1 || found[0].Type != "NodeDown" {
		t.Errorf("found %+v", found)
	}
}

func TestScrubsAreFollowedWithoutListingAllVolumes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFakeCluster()
		for range 10_000 {
			c.addVolume("db")
		}
		scrub := func(volume int, done int64) {
			c.volumes[volume].Integrity = &metapb.VolumeIntegrity{Running: &metapb.Scrub{BytesDone: done}}
		}
		h := c.handler(t)
		for done := range int64(10) {
			scrub(7, done)
			if got := data[activityView](t, h, "/api/activity").Scrubs; len(got) != 1 || got[0].Done != done {
				t.Fatalf("at %d: %+v", done, got)
			}
			time.Sleep(paceListing.lifetime)
		}
		c.volumes[7].Integrity = nil
		if work := data[activityView](t, h, "/api/activity"); work.ScrubCount != 0 {
			t.Errorf("after its end: %+v", work)
		}
		if c.calls["ListVolumes"] != 10_000/listingPage || c.calls["ListVolumes with health"] != 0 {
			t.Errorf("calls %v, want one listing without health", c.calls)
		}
		scrub(8, 0)
		time.Sleep(time.Minute)
		if work := data[activityView](t, h, "/api/activity"); work.ScrubCount != 1 {
			t.Errorf("a minute after another began: %+v", work)
		}
	})
}
