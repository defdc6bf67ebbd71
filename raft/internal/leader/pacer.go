package leader

import (
	"fmt"
	"maps"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	// The rate limit is handed out in slices of time, at most copyHorizon ahead, so that a new limit
	// takes effect within that time.
	copySlice   = 50 * time.Millisecond
	copyHorizon = time.Second
	// How long a heartbeat's report of client activity, and a stream's last call, count.
	busyLife   = 5 * time.Second
	streamLife = 1500 * time.Millisecond
)

// Pacer is the leader's knowledge of background copying and of the clients that it must yield to.
// See server/primary/PACING.md. The zero value is empty.
type Pacer struct {
	mu       sync.Mutex
	reserved time.Time                           // the end of the last slice handed out
	busy     map[string]map[string]time.Time     // by the node in use and the node that reported it
	reported map[string][]string                 // the nodes in use, by the node that reported them
	streams  map[string]map[copyStream]time.Time // last calls, by each node involved
	rebuilds map[string]map[copyStream]time.Time // last calls for a rebuild, by source and by target disk
}

// copyStream is all copying from one server to one disk.
type copyStream struct{ node, disk string }

// Reserve answers a call of ReserveCopy.
func (p *Pacer) Reserve(v *metadata.View, in *metapb.ReserveCopyRequest, now time.Time) (*metapb.ReserveCopyResponse, error) {
	to := query.Disk(v, in.GetToDisk())
	if to == nil || v.Node(in.GetNode()) == nil {
		return nil, fmt.Errorf("%w: node %.300q or disk %.80q is not registered", block.ErrNotFound, in.GetNode(), in.GetToDisk())
	}
	rate := v.Rebalance().GetRate()
	from, stream := query.Disk(v, in.GetFromDisk()), copyStream{in.GetNode(), to.GetId()}
	involved := []string{in.GetNode(), to.GetNode(), from.GetNode()}
	p.mu.Lock() // for the three methods below
	defer p.mu.Unlock()
	out := &metapb.ReserveCopyResponse{
		Limited: rate > 0, Contenders: uint32(p.contenders(stream, involved, now)),
		Rebuilding: p.othersRebuild(stream, []string{from.GetId(), to.GetId()}, in.GetRebuild(), now),
	}
	if rate > 0 && in.GetReserve() {
		bytes, delay := p.nextSlice(rate, now)
		out.Bytes, out.Delay = bytes, int64(delay)
	}
	return out, nil
}

// Report records the nodes that a heartbeat shows to be working for clients.
func (p *Pacer) Report(v *metadata.View, in *metapb.ReportDisksRequest, now time.Time) {
	var busy []string
	for _, id := range in.GetBusyDisks() {
		if node := query.Disk(v, id).GetNode(); node != "" {
			busy = append(busy, node)
		}
	}
	p.setBusy(in.GetNode(), busy, now)
}

// setBusy replaces the nodes that the clients of one server use.
func (p *Pacer) setBusy(reporter string, nodes []string, now time.Time) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.busy == nil {
		p.busy, p.reported = map[string]map[string]time.Time{}, map[string][]string{}
	}
	for _, node := range p.reported[reporter] {
		delete(p.busy[node], reporter)
	}
	p.reported[reporter] = nodes
	for _, node := range nodes {
		stamp(p.busy, node, reporter, now)
	}
}

// contenders records a stream, and returns the most streams on any of its nodes that is busy.
func (p *Pacer) contenders(stream copyStream, nodes []string, now time.Time) (most int) {
	if p.streams == nil {
		p.streams = map[string]map[copyStream]time.Time{}
	}
	for _, node := range nodes {
		stamp(p.streams, node, stream, now)
		if n := countSince(p.streams[node], now.Add(-streamLife)); countSince(p.busy[node], now.Add(-busyLife)) > 0 {
			most = max(most, n)
		}
	}
	return most
}

// othersRebuild records a call for a rebuild, and reports whether another stream rebuilds from or
// to one of its disks.
func (p *Pacer) othersRebuild(stream copyStream, disks []string, rebuild bool, now time.Time) (others bool) {
	if p.rebuilds == nil {
		p.rebuilds = map[string]map[copyStream]time.Time{}
	}
	for _, disk := range disks {
		if disk == "" {
			continue
		}
		if rebuild {
			stamp(p.rebuilds, disk, stream, now)
		}
		n := countSince(p.rebuilds[disk], now.Add(-streamLife))
		if _, own := p.rebuilds[disk][stream]; own {
			n--
		}
		others = others || n > 0
	}
	return others
}

// nextSlice hands out the next free slice of the rate limit, if one starts within copyHorizon.
func (p *Pacer) nextSlice(rate int64, now time.Time) (bytes int64, delay time.Duration) {
	if delay = max(p.reserved.Sub(now), 0); delay > copyHorizon {
		return 0, copyHorizon
	}
	p.reserved = now.Add(delay + copySlice)
	return max(rate/int64(time.Second/copySlice), 1), delay
}

func stamp[K comparable](byNode map[string]map[K]time.Time, node string, key K, now time.Time) {
	if byNode[node] == nil {
		byNode[node] = map[K]time.Time{}
	}
	byNode[node][key] = now
}

// countSince deletes the entries that are older than since, and counts the rest.
func countSince[K comparable](times map[K]time.Time, since time.Time) int {
	maps.DeleteFunc(times, func(_ K, at time.Time) bool { return at.Before(since) })
	return len(times)
}
