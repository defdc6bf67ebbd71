package storagenode

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/daemon"
	"github.com/gabion-storage/gabion/nbd"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestSlownessFitsIntoAHeartbeat(t *testing.T) {
	for _, n := range []int{300, 1500, 20_000} {
		table := &daemon.TrafficTable{}
		var waits []*metapb.Wait
		var volumes []*metapb.VolumeLatency
		for i := range n {
			id := block.VolumeID{UUID: block.NewUUID()}
			trafficOf(table, id).Finished(block.OpWrite, 4096, time.Second, nil)
			trafficOf(table, id).Finished(block.OpFlush, 0, time.Second, nil)
			waits = append(waits, &metapb.Wait{VolumeId: id.String(), DiskId: id.String(), Reason: metapb.Wait_FLUSH, Seconds: uint32(i + 1)})
			v := &metapb.VolumeLatency{VolumeId: id.String(), Replicas: map[string]*metapb.Latency{}}
			for range 3 {
				v.Replicas[block.NewUUID().String()] = &metapb.Latency{Write: 1, Flush: float32(i + 1)}
			}
			volumes = append(volumes, v)
		}
		in := &metapb.ReportDisksRequest{}
		(&trafficMeter{table: table}).addTo(in, time.Now())
		addSlowness(in, nil, waits, volumes)
		t.Logf("%d volumes: %d waits and %d latencies in %d bytes", n, len(in.Waits), len(in.VolumeLatencies), proto.Size(in))
		switch {
		case proto.Size(in) > maxHeartbeat/2:
			t.Errorf("%d volumes leave less than half of the heartbeat for usage", n)
		case len(in.Waits) < min(n, 1500) || in.Waits[0].Seconds != uint32(n):
			t.Errorf("%d volumes: the longest waits are missing", n)
		case n == 300 && len(in.VolumeLatencies) < n, n == 1500 && len(in.VolumeLatencies) < n && worstLatency(in.VolumeLatencies[0]) != float32(n):
			t.Errorf("%d volumes: the worst latencies are missing", n)
		}
	}
}

// relayRig samples one volume every 2 s, as heartbeats do.
type relayRig struct {
	t       *testing.T
	id      block.VolumeID
	table   daemon.TrafficTable
	watch   stallWatch
	now     time.Time
	ignored bool
	primary string
}

func (r *relayRig) watched(block.VolumeID) bool { return !r.ignored }

// expect lets time pass, calls each before every sample, and checks the last one.
func (r *relayRig) expect(what string, d time.Duration, each func(), want string) {
	r.t.Helper()
	var got string
	for range d / (2 * time.Second) {
		each()
		r.now, got = r.now.Add(2*time.Second), ""
		r.watch.follow(func(block.VolumeID) string { return r.primary })
		for _, w := range r.watch.sample(r.table.Progress(), r.watched, r.now) {
			got += fmt.Sprintf("%ds connection=%t stuck=%t", w.Seconds, w.Connection, w.Stuck)
		}
	}
	if got != want {
		r.t.Errorf("%s: got %q, want %q", what, got, want)
	}
}

func TestRelayReportsRequestsWithoutAnswers(t *testing.T) {
	r := &relayRig{t: t, id: block.VolumeID{UUID: block.NewUUID()}}
	traffic, nothing := trafficOf(&r.table, r.id), func() {}
	ending := func(err error) func() {
		return func() {
			traffic.Started(1)
			traffic.Finished(block.OpWrite, 4096, time.Second, err)
		}
	}
	r.expect("idle", time.Minute, nothing, "")
	traffic.Started(1)
	r.expect("a queue that moves", time.Minute, ending(nil), "")
	r.expect("errors are answers", time.Minute, ending(block.ErrNoSpace), "")
	r.expect("a short silence", 8*time.Second, nothing, "")
	r.expect("a long one", 2*time.Second, nothing, "10s connection=false stuck=false")
	traffic.Finished(block.OpWrite, 4096, time.Second, block.ErrShutdown)
	r.expect("a device that keeps reconnecting", 20*time.Second, ending(block.ErrShutdown), "30s connection=false stuck=true")
	r.expect("the client has left", 2*time.Second, nothing, "")
	traffic.Started(1)
	r.primary = "n1"
	r.expect("another silence", 12*time.Second, nothing, "10s connection=false stuck=false")
	r.primary = "n2"
	r.expect("a new primary is not to blame", 10*time.Second, nothing, "")
	r.ignored = true
	r.expect("a local primary, or a rate limit", time.Minute, nothing, "")
}

// hangingExports answers no connection.
type hangingExports struct {
	nbd.Exports
	entered chan struct{}
}

func (e hangingExports) Open(ctx context.Context, _ string, _ block.Stream) (block.Device, error) {
	e.entered <- struct{}{}
	<-ctx.Done()
	return nil, ctx.Err()
}

func TestRelayReportsConnectionsWithoutAnswers(t *testing.T) {
	r := &relayRig{t: t, id: block.VolumeID{UUID: block.NewUUID()}}
	hanging, ended := hangingExports{entered: make(chan struct{})}, make(chan struct{})
	ctx, cancel := context.WithCancel(t.Context())
	go func() {
		defer close(ended)
		watchedExports{hanging, &r.watch, r.watched}.Open(ctx, r.id.String()+"/"+strings.Repeat("a", 64), nil)
	}()
	<-hanging.entered
	r.expect("it waits", 12*time.Second, func() {}, "10s connection=true stuck=false")
	cancel()
	<-ended
	r.expect("it has given up", 4*time.Second, func() {}, "")
	if len(r.watch.opens)+len(r.watch.stalls) > 0 {
		t.Errorf("left behind: %v, %v", r.watch.opens, r.watch.stalls)
	}
}
