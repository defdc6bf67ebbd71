package storagenode

import (
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/daemon"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// trafficAfter returns the rates of a heartbeat that is sent d after the meter's last sample.
func trafficAfter(m *trafficMeter, d time.Duration) *metapb.NodeTraffic {
	in := &metapb.ReportDisksRequest{}
	m.addTo(in, m.sampled.Add(d))
	return in.GetTraffic()
}

func TestTrafficRates(t *testing.T) {
	m, id := &trafficMeter{table: &daemon.TrafficTable{}}, block.VolumeID{UUID: block.NewUUID()}
	write := func(n int) {
		for range n {
			trafficOf(m.table, id).Finished(block.OpWrite, 4096, 250*time.Millisecond, nil)
		}
	}
	expect := func(what string, after time.Duration, iops float64) {
		t.Helper()
		want := &metapb.Traffic{Writes: &metapb.Rates{Requests: iops, Bytes: iops * 4096, Latency: 0.25}}
		got := trafficAfter(m, after)
		if len(got.GetVolumes()) != 1 || !proto.Equal(got.GetVolumes()[0].GetTraffic(), want) || !proto.Equal(got.GetTotal().GetWrites(), want.GetWrites()) {
			t.Errorf("%s: got %v, want %v", what, got, want)
		}
	}
	write(100)
	trafficOf(m.table, id).Finished(block.OpTrim, 1<<40, time.Second, nil)
	expect("the first period", 2*time.Second, 50)
	write(8)
	expect("a heartbeat that follows at once", time.Millisecond, 50)
	expect("the next period", 4*time.Second, 2)
	m.table.Forget(id)
	write(6)
	expect("counters that started again", 2*time.Second, 3)
	if got := trafficAfter(m, 2*time.Second); got == nil || len(got.GetVolumes()) > 0 || got.GetTotal() != nil {
		t.Errorf("an idle server: got %v, want an empty report", got)
	}
}

func TestTrafficOfManyVolumes(t *testing.T) {
	const volumes = 10_000
	m := &trafficMeter{table: &daemon.TrafficTable{}}
	use := func(reads int, bytes int64, latency time.Duration) string {
		id := block.VolumeID{UUID: block.NewUUID()}
		for _, op := range append(slices.Repeat([]block.Op{block.OpRead}, reads), block.OpWrite, block.OpFlush) {
			trafficOf(m.table, id).Finished(op, bytes, latency, nil)
		}
		return id.String()
	}
	for range volumes - 3 {
		use(2, 4096, time.Millisecond)
	}
	extremes := []string{use(4, 512, time.Microsecond), use(1, 1<<20, time.Microsecond), use(1, 512, time.Second)}
	got := trafficAfter(m, time.Second)
	if n, total := len(got.GetVolumes()), got.GetTotal().GetReads().GetRequests(); n != 3*metapb.MaxTrafficVolumes || total != 2*volumes {
		t.Errorf("got %d volumes and %v reads per second", n, total)
	}
	for i, id := range extremes {
		if !slices.ContainsFunc(got.GetVolumes(), func(v *metapb.VolumeTraffic) bool { return v.GetVolumeId() == id }) {
			t.Errorf("the first volume of order %d is missing", i+1)
		}
	}
	crowded := &metapb.ReportDisksRequest{Conditions: []*metapb.Condition{{Problem: strings.Repeat("x", maxHeartbeat*9/10)}}}
	if m.addTo(crowded, m.sampled); proto.Size(crowded) > maxHeartbeat || crowded.GetTraffic().GetTotal() == nil {
		t.Errorf("a crowded heartbeat has %d bytes and the total %v", proto.Size(crowded), crowded.GetTraffic().GetTotal())
	}
}

// trafficOf returns a volume's counters, and never releases them.
func trafficOf(table *daemon.TrafficTable, id block.VolumeID) *daemon.Traffic {
	traffic, _ := table.Use(id)
	return traffic
}
