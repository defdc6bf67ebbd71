package storagenode

import (
	"cmp"
	"os"
	"runtime"
	"slices"
	"time"

	"github.com/prometheus/procfs"
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/daemon"
	"github.com/gabion-storage/gabion/internal/latency"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/primary"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/replica"
)

// This file measures a server's load for its heartbeats: latencies and waits, traffic, and shortages.
// See "Latencies and waits" in raft/internal/liveness/DESIGN.md.

// listOverhead bounds the bytes of an entry's tag and length in a repeated field.
const listOverhead = 5

// addSlowness adds waits and latencies to a heartbeat, the worst first, up to half of its limit.
func addSlowness(in *metapb.ReportDisksRequest, disks []replica.Report, waits []*metapb.Wait, volumes []*metapb.VolumeLatency) {
	in.DiskLatencies = map[string]*metapb.Latency{}
	for _, d := range disks {
		if d.Online {
			in.DiskLatencies[d.ID.String()] = latencyTo(d.Latency)
		}
	}
	slices.SortFunc(waits, func(a, b *metapb.Wait) int { return cmp.Compare(b.GetSeconds(), a.GetSeconds()) })
	room := maxHeartbeat/2 - proto.Size(in)
	in.Waits = fitting(waits, &room)
	if in.VolumeLatencies = fitting(volumes, new(room)); len(in.VolumeLatencies) < len(volumes) {
		slices.SortFunc(volumes, func(a, b *metapb.VolumeLatency) int { return cmp.Compare(worstLatency(b), worstLatency(a)) })
		in.VolumeLatencies = fitting(volumes, &room)
	}
}

// fitting returns the start of a list that fits into room, and subtracts its size.
func fitting[M proto.Message](list []M, room *int) []M {
	for i, m := range list {
		if *room -= proto.Size(m) + listOverhead; *room < 0 {
			return list[:i]
		}
	}
	return list
}

func worstLatency(v *metapb.VolumeLatency) (worst float32) {
	for _, l := range v.GetReplicas() {
		worst = max(worst, l.GetWrite(), l.GetFlush())
	}
	return worst
}

func latencyTo(f latency.Figures) *metapb.Latency {
	seconds := func(f latency.Figure) float32 { return float32(f.Recent.Seconds()) }
	return &metapb.Latency{Write: seconds(f.Write), Flush: seconds(f.Flush), Probe: seconds(f.Probe)}
}

func volumeLatencies(all primary.Latencies) (list []*metapb.VolumeLatency) {
	for id, replicas := range all.ByVolume {
		v := &metapb.VolumeLatency{VolumeId: id.String(), Replicas: make(map[string]*metapb.Latency, len(replicas))}
		for disk, f := range replicas {
			v.Replicas[disk.String()] = latencyTo(f)
		}
		list = append(list, v)
	}
	return list
}

var waitReasons = map[core.WaitReason]metapb.Wait_Reason{
	core.WaitReplica: metapb.Wait_REPLICA, core.WaitFlush: metapb.Wait_FLUSH, core.WaitLease: metapb.Wait_LEASE,
	core.WaitMetadata: metapb.Wait_METADATA, core.WaitQueue: metapb.Wait_QUEUE, core.WaitBackup: metapb.Wait_BACKUP,
}

// primaryWaits returns the long waits in the volumes that this server serves.
func primaryWaits(volumes []core.VolumeStatus) (list []*metapb.Wait) {
	for _, v := range volumes {
		reason, waits := waitReasons[v.Wait.Reason]
		if !waits {
			continue
		}
		w := &metapb.Wait{VolumeId: v.ID.String(), Reason: reason, Seconds: uint32(v.Wait.Age / time.Second), Connection: v.Wait.Connection, Stuck: v.Wait.Stuck}
		if !v.Wait.Disk.IsZero() {
			w.DiskId = v.Wait.Disk.String()
		}
		list = append(list, w)
	}
	return list
}

// latencyMetrics have a series for each disk, never for each replica.
func (s *Server) latencyMetrics(m process.Scrape) {
	for _, r := range s.disks.store.Reports() {
		if !r.Online {
			continue
		}
		for op, f := range map[string]latency.Figure{"write": r.Latency.Write, "flush": r.Latency.Flush, "probe": r.Latency.Probe} {
			m.Counter("disk_timed_operations_total", "Operations that were timed at the disk: every flush and probe, and a sample of the writes.", "disk_id", "path", "op").Set(float64(f.Count), r.ID.String(), r.Path, op)
			m.Counter("disk_timed_seconds_total", "Time that those operations took.", "disk_id", "path", "op").Set(f.Total.Seconds(), r.ID.String(), r.Path, op)
		}
	}
	type series struct{ server, op string }
	peers, view := map[series]latency.Figure{}, s.machine.View()
	for disk, figures := range s.manager.Latencies().ByDisk {
		server := view.Disk(disk).LastNode()
		for op, f := range map[string]latency.Figure{"write": figures.Write, "flush": figures.Flush} {
			sum := peers[series{server, op}]
			peers[series{server, op}] = latency.Figure{Count: sum.Count + f.Count, Total: sum.Total + f.Total}
		}
	}
	for k, f := range peers {
		m.Counter("peer_timed_operations_total", "Operations on a server's replicas that this server's primaries timed: every flush, and a sample of the writes.", "server", "op").Set(float64(f.Count), k.server, k.op)
		m.Counter("peer_timed_seconds_total", "Time that those operations took, including the network.", "server", "op").Set(f.Total.Seconds(), k.server, k.op)
	}
}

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

// A server is short of CPU or bandwidth if that held for most of shortagePeriod. It then says so for
// shortageMemory, because the volumes that have left would otherwise return at once. That time doubles
// whenever the shortage returns with them.
const (
	shortagePeriod = 5 * time.Minute
	shortageShare  = 0.9
	shortageMemory = time.Hour
	longestMemory  = 24 * time.Hour
)

// threadTimes is how long a process's threads have run, and how long they have waited for a CPU.
type threadTimes struct{ running, waiting time.Duration }

// shortageMeter tells the leader whether primaries should leave this server although their consumers are
// here. See "Choosing the primary" in raft/internal/leader/DESIGN.md.
type shortageMeter struct {
	times     func() threadTimes
	saturated func() bool // the network holds this server's writes back now

	began         time.Time // of the current period
	before        threadTimes
	samples, full int // of saturated in that period
	until         time.Time
	memory        time.Duration // that led to until
}

// short takes a sample, and reports whether the server is short of CPU or bandwidth.
func (m *shortageMeter) short(now time.Time) bool {
	if m.samples++; m.saturated() {
		m.full++
	}
	if period := now.Sub(m.began); period >= shortagePeriod {
		times := m.times()
		running := (times.running - m.before.running).Seconds() / period.Seconds()
		waiting := (times.waiting - m.before.waiting).Seconds() / period.Seconds()
		// Threads wait beside busy neighbours, and at a CPU limit. Their waits matter only if the server has work.
		cpu := max(running/float64(runtime.GOMAXPROCS(0)), min(waiting/running, 2*running))
		if !m.began.IsZero() && (cpu >= shortageShare || float64(m.full) >= shortageShare*float64(m.samples)) {
			m.note(now)
		}
		m.began, m.before, m.samples, m.full = now, times, 0, 0
	}
	return now.Before(m.until)
}

// note records a period with a shortage.
func (m *shortageMeter) note(now time.Time) {
	switch relieved := now.Sub(m.until); {
	case relieved > shortageMemory:
		m.memory = shortageMemory
	case relieved > 0:
		m.memory = min(2*m.memory, longestMemory)
	}
	m.until = now.Add(m.memory)
}

// ownThreadTimes omits the threads that it cannot read, which at worst hides a shortage.
func ownThreadTimes() (sum threadTimes) {
	threads, _ := procfs.AllThreads(os.Getpid())
	for _, thread := range threads {
		if s, err := thread.Schedstat(); err == nil {
			sum.running += time.Duration(s.RunningNanoseconds)
			sum.waiting += time.Duration(s.WaitingNanoseconds)
		}
	}
	return sum
}
