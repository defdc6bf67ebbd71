package monitor

import (
	"cmp"
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/view"
)

// trafficView is one refresh of `gabion top`.
type trafficView struct {
	Time        time.Time           `json:"time"`
	Total       operationsView      `json:"total"`
	Volumes     []volumeTrafficView `json:"volumes"`
	SilentNodes []string            `json:"silent_nodes,omitempty"`
}

type volumeTrafficView struct {
	ID      string `json:"id"`
	Name    string `json:"name"`
	Claim   string `json:"claim,omitempty"`
	Primary string `json:"primary,omitempty"`
	AtLimit string `json:"at_limit,omitempty"`
	operationsView
}

type operationsView struct {
	Reads   ratesView `json:"reads"`
	Writes  ratesView `json:"writes"`
	Flushes ratesView `json:"flushes"`
}

type ratesView struct {
	IOPS       float64 `json:"iops"`
	Throughput float64 `json:"bytes_per_second"`
	Latency    float64 `json:"latency_seconds,omitempty"`
}

func viewTraffic(r *metapb.GetTrafficResponse, at time.Time, claimOf func(volumeID string) string) trafficView {
	v := trafficView{Time: at.UTC(), Total: viewOperations(r.GetTotal()), Volumes: []volumeTrafficView{}, SilentNodes: r.GetSilentNodes()}
	for _, busy := range r.GetVolumes() {
		v.Volumes = append(v.Volumes, volumeTrafficView{
			busy.GetVolumeId(), busy.GetVolumeName(), claimOf(busy.GetVolumeId()), busy.GetNode(), busy.GetAtLimit(), viewOperations(busy.GetTraffic()),
		})
	}
	return v
}

func viewOperations(t *metapb.Traffic) operationsView {
	rates := func(r *metapb.Rates) ratesView { return ratesView{r.GetRequests(), r.GetBytes(), r.GetLatency()} }
	return operationsView{rates(t.GetReads()), rates(t.GetWrites()), rates(t.GetFlushes())}
}

// trafficColumns has fixed widths, so that the columns stay in place from one refresh to the next.
// The name comes last, where a narrow terminal cuts the line.
const trafficColumns = "%6s %7s %9s %9s %7s %7s %7s  %-*s  %s"

// silentNodesNamed is how many servers without figures a table names.
const silentNodesNamed = 5

// lines returns the table, with the most important lines first.
func (v trafficView) lines() (lines []string) {
	if len(v.SilentNodes) > 0 {
		lines = append(lines, "Incomplete: no figures from "+text.FirstFew(v.SilentNodes, silentNodesNamed)+"; see `gabion node list`.")
	}
	width := len("PRIMARY")
	for _, busy := range v.Volumes {
		width = max(width, len(busy.Primary))
	}
	row := func(o operationsView, primary, name string) string {
		return fmt.Sprintf(trafficColumns, o.Reads.iops(), o.Writes.iops(), o.Reads.throughput(), o.Writes.throughput(),
			o.Reads.latency(), o.Writes.latency(), o.Flushes.latency(), width, cmp.Or(primary, "-"), name)
	}
	lines = append(lines,
		fmt.Sprintf(trafficColumns, "R-IOPS", "W-IOPS", "READ/s", "WRITE/s", "R-LAT", "W-LAT", "F-LAT", width, "PRIMARY", "VOLUME"),
		row(v.Total, "", "(all volumes)")) // a volume of this name would be quoted
	for _, busy := range v.Volumes {
		name := withClaim(busy.Name, busy.Claim)
		if busy.AtLimit != "" {
			name += "  (at its " + app.Printable(busy.AtLimit) + " limit)"
		}
		lines = append(lines, row(busy.operationsView, busy.Primary, name))
	}
	return lines
}

func (r ratesView) iops() string {
	switch {
	case r.IOPS >= 999_500:
		return fmt.Sprintf("%.1fM", r.IOPS/1e6)
	case r.IOPS > 0 && r.IOPS < 9.95:
		return fmt.Sprintf("%.1f", r.IOPS)
	}
	return fmt.Sprintf("%.0f", r.IOPS)
}

func (r ratesView) throughput() string { return block.FormatSize(int64(r.Throughput)) }

func (r ratesView) latency() string {
	if r.IOPS == 0 {
		return "-"
	}
	return view.Seconds(max(r.Latency, 1e-9))
}
