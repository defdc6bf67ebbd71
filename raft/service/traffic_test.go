package service

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func reading(v *metapb.Volume, requests, bytes, latency float64) *metapb.VolumeTraffic {
	return &metapb.VolumeTraffic{VolumeId: v.GetId(), Traffic: &metapb.Traffic{Reads: &metapb.Rates{Requests: requests, Bytes: bytes, Latency: latency}}}
}

// reportTraffic sends a heartbeat with the rates of some volumes.
func (w *world) reportTraffic(node string, volumes ...*metapb.VolumeTraffic) {
	w.t.Helper()
	rates := &metapb.NodeTraffic{Volumes: volumes}
	for _, v := range volumes {
		rates.Total = rates.Total.Plus(v.GetTraffic())
	}
	if _, err := w.ReportDisks(w.t.Context(), &metapb.ReportDisksRequest{Node: node, Traffic: rates}); err != nil {
		w.t.Fatal(err)
	}
}

// busiest returns a fresh answer, and the names of the volumes in it.
func (w *world) busiest(in *metapb.GetTrafficRequest) (r *metapb.GetTrafficResponse, names []string) {
	w.t.Helper()
	w.clock.pass(trafficSumLifetime)
	r, err := w.GetTraffic(w.t.Context(), in)
	testkit.Check(w.t, err)
	for _, v := range r.GetVolumes() {
		names = append(names, v.GetVolumeName())
	}
	return r, names
}

func TestTrafficOfAllServers(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.register("n1", disk(1, 100*gib))
	w.register("n2")
	many, large, slow, idle := w.create("many", gib), w.create("large", gib), w.create("slow", gib), w.create("idle", gib)
	deleted := &metapb.Volume{Id: block.NewUUID().String()}
	w.serve(many.GetId(), "n1", disk(1, 100*gib))
	w.reportTraffic("n1", reading(many, 300, 10, 1), reading(large, 350, 9000, 1), reading(deleted, 1000, 0, 0))
	w.reportTraffic("n2", reading(many, 100, 10, 5), reading(slow, 1, 30, 3))

	for _, c := range []struct {
		in   *metapb.GetTrafficRequest
		want []string
	}{
		{&metapb.GetTrafficRequest{}, []string{"many", "large", "slow"}},
		{&metapb.GetTrafficRequest{Order: metapb.GetTrafficRequest_BYTES}, []string{"large", "slow", "many"}},
		{&metapb.GetTrafficRequest{Order: metapb.GetTrafficRequest_LATENCY, MaxVolumes: 2}, []string{"slow", "many"}},
		{&metapb.GetTrafficRequest{VolumeId: slow.GetId()}, []string{"slow"}},
		{&metapb.GetTrafficRequest{VolumeId: idle.GetId()}, nil},
	} {
		r, names := w.busiest(c.in)
		if !slices.Equal(names, c.want) || r.GetTotal().GetReads().GetRequests() != 1751 || len(r.GetSilentNodes()) > 0 {
			t.Errorf("%v: got %v, want %v and the total of all", c.in, r, c.want)
		}
	}
	r, _ := w.busiest(&metapb.GetTrafficRequest{})
	if v := r.GetVolumes()[0]; v.GetNode() != "n1" || v.GetTraffic().GetReads().GetRequests() != 400 || v.GetTraffic().GetReads().GetLatency() != 2 {
		t.Errorf("a volume with clients on two servers: got %v, want primary n1, 400 requests and the weighted latency 2", v)
	}
	for in, want := range map[*metapb.GetTrafficRequest]error{
		{MaxVolumes: -1}:            block.ErrInvalid,
		{Order: 99}:                 block.ErrInvalid,
		{VolumeId: "many"}:          block.ErrInvalid,
		{VolumeId: deleted.GetId()}: block.ErrNotFound,
	} {
		if _, err := w.GetTraffic(t.Context(), in); !errors.Is(err, want) {
			t.Errorf("%v: got %v, want %v", in, err, want)
		}
	}
}

func TestTrafficNamesSilentServers(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.register("n1", disk(1, 100*gib))
	for _, name := range []string{"dead", "frozen", "new", "older"} {
		w.register(name)
	}
	db := w.create("db", gib)
	w.reportTraffic("frozen", reading(db, 100, 0, 0))
	w.clock.pass(trafficLifetime - trafficSumLifetime)
	w.reportTraffic("n1", reading(db, 7, 0, 0))
	w.reportTraffic("dead", reading(db, 100, 0, 0))
	w.service.leader.Nodes.ProbeFailed("dead", w.clock.Now().Add(time.Millisecond))
	if _, err := w.ReportDisks(t.Context(), &metapb.ReportDisksRequest{Node: "older"}); err != nil {
		t.Fatal(err)
	}
	r, _ := w.busiest(&metapb.GetTrafficRequest{})
	if !slices.Equal(r.GetSilentNodes(), []string{"dead", "frozen", "new", "older"}) || r.GetTotal().GetReads().GetRequests() != 7 {
		t.Errorf("got %v, want the figures of n1 only", r)
	}
}

func TestTrafficListIsBounded(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	w.register("n1", disk(1, 1000*gib))
	var busy []*metapb.VolumeTraffic
	for i := range metapb.MaxTrafficVolumes + 1 {
		busy = append(busy, reading(w.create(fmt.Sprint("v", i), 1<<20), float64(1+i), 0, 0))
	}
	w.reportTraffic("n1", busy...)
	for asked, want := range map[int32]int{0: defaultTrafficVolumes, 1 << 30: metapb.MaxTrafficVolumes} {
		if _, names := w.busiest(&metapb.GetTrafficRequest{MaxVolumes: asked}); len(names) != want || names[0] != "v500" {
			t.Errorf("max_volumes %d: got %d volumes, want %d with v500 first", asked, len(names), want)
		}
	}
}
