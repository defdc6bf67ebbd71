package storagenode

import (
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/daemon"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// minTrafficPeriod is the shortest time that a rate is measured over. Heartbeats may follow each
// other within milliseconds, and one request would then look like a burst.
const minTrafficPeriod = time.Second

// trafficMeter turns the request counters into the rates that heartbeats carry. See "Traffic" in
// raft/internal/liveness/DESIGN.md.
type trafficMeter struct {
	table   *daemon.TrafficTable
	sampled time.Time           // the start of the current period
	last    *metapb.NodeTraffic // the rates of the previous one
}

// addTo adds the latest rates to a heartbeat, which keeps half of its room for usage.
func (m *trafficMeter) addTo(in *metapb.ReportDisksRequest, now time.Time) {
	if period := now.Sub(m.sampled); period >= minTrafficPeriod {
		m.last, m.sampled = m.measure(period), now
	}
	in.Traffic = &metapb.NodeTraffic{Total: m.last.GetTotal(), Volumes: m.last.GetVolumes()}
	if proto.Size(in) > maxHeartbeat/2 {
		in.Traffic.Volumes = nil
	}
}

func (m *trafficMeter) measure(period time.Duration) *metapb.NodeTraffic {
	out := &metapb.NodeTraffic{}
	for id, a := range m.table.TakeActivity() {
		t := &metapb.Traffic{Reads: ratesOf(a.Reads, period), Writes: ratesOf(a.Writes, period), Flushes: ratesOf(a.Flushes, period)}
		out.Total = out.Total.Plus(t)
		out.Volumes = append(out.Volumes, &metapb.VolumeTraffic{VolumeId: id.String(), Traffic: t})
	}
	out.Volumes = busiest(out.Volumes)
	return out
}

func ratesOf(t daemon.Tally, period time.Duration) *metapb.Rates {
	if t.Requests == 0 {
		return nil
	}
	requests := float64(t.Requests)
	return &metapb.Rates{Requests: requests / period.Seconds(), Bytes: float64(t.Bytes) / period.Seconds(), Latency: t.Latency.Seconds() / requests}
}

// busiest shortens a list, and keeps every volume that GetTraffic could list in any order.
func busiest(list []*metapb.VolumeTraffic) []*metapb.VolumeTraffic {
	orders := []metapb.GetTrafficRequest_Order{metapb.GetTrafficRequest_REQUESTS, metapb.GetTrafficRequest_BYTES, metapb.GetTrafficRequest_LATENCY}
	limit := len(orders) * metapb.MaxTrafficVolumes
	if len(list) <= limit {
		return list
	}
	for i, order := range orders {
		order.Sort(list[i*metapb.MaxTrafficVolumes:])
	}
	return list[:limit]
}
