package leader

import (
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	// A server repeats its report of cut paths every 2 s. The report keeps the nodes that it names from
	// receiving a volume for cutPathsLife, but takes a volume from them only for waitingLife.
	cutPathsLife = 30 * time.Second
	waitingLife  = 5 * time.Second
)

// CutPaths holds the nodes that servers cannot reach for their clients. See "Cut paths" in
// DESIGN.md. The zero value is empty.
type CutPaths struct {
	mu      sync.Mutex
	reports map[string]cutReport // by the node that sent it
	changes uint64
}

type cutReport struct {
	volumes map[block.VolumeID]*metapb.CutPaths
	at      time.Time
}

// Record replaces a server's report.
func (p *CutPaths) Record(in *metapb.ReportCutPathsRequest, now time.Time) {
	report := cutReport{map[block.VolumeID]*metapb.CutPaths{}, now}
	for _, cut := range in.GetVolumes() {
		report.volumes[query.ID(cut.GetVolumeId())] = cut
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.reports == nil {
		p.reports = map[string]cutReport{}
	}
	p.reports[in.GetNode()] = report
	p.changes++
}

// revision returns a number that rises with every report, and when one expires.
func (p *CutPaths) revision(now time.Time) uint64 {
	p.mu.Lock()
	defer p.mu.Unlock()
	before := len(p.reports)
	maps.DeleteFunc(p.reports, func(_ string, r cutReport) bool { return now.Sub(r.at) >= cutPathsLife })
	p.changes += uint64(before - len(p.reports))
	return p.changes
}

// of returns the current reports about a volume.
func (p *CutPaths) of(id block.VolumeID, now time.Time) volumeCuts {
	p.mu.Lock()
	defer p.mu.Unlock()
	cuts := volumeCuts{}
	for node, r := range p.reports {
		if cut, age := r.volumes[id], now.Sub(r.at); cut != nil && age < cutPathsLife {
			cuts[node] = &metapb.CutPaths{Nodes: cut.GetNodes(), Waiting: cut.GetWaiting() && age < waitingLife}
		}
	}
	return cuts
}

// volumeCuts holds the cut paths of one volume, by the node that has the clients.
type volumeCuts map[string]*metapb.CutPaths

// leadTo reports whether a node could not serve some client.
func (c volumeCuts) leadTo(node string) bool {
	for _, cut := range c {
		if slices.Contains(cut.GetNodes(), node) {
			return true
		}
	}
	return false
}

// waiterFor returns the first node whose clients wait because it cannot reach the primary, or "".
func (c volumeCuts) waiterFor(primary string) (waiter string) {
	for node, cut := range c {
		if node != primary && cut.GetWaiting() && slices.Contains(cut.GetNodes(), primary) && (waiter == "" || node < waiter) {
			waiter = node
		}
	}
	return waiter
}
