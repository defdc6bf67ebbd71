package cli

import (
	"context"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// rangeView is an allocated range of a volume whose replicas are on the same nodes.
type rangeView struct {
	Offset   int64    `json:"offset"`
	Length   int64    `json:"length"`
	Readable bool     `json:"readable"` // an in-sync replica is reachable
	Nodes    []string `json:"nodes"`
}

func (a *app) volumeMapCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "map NAME",
		Short: "List a volume's allocated ranges, their nodes, and which can be read",
		Long: `List a volume's allocated ranges in bytes, and the nodes that hold their replicas.
A range is readable while one of its in-sync replicas is reachable; a dead server
counts as reachable for up to 10 seconds. Ranges that are not listed read as zeros.`,
		RunE: a.volumeAction(func(ctx context.Context, c *client.Client, found *metapb.GetVolumeResponse) error {
			m, err := c.ReadMap(ctx, &metapb.ReadMapRequest{VolumeId: found.GetVolume().GetId()})
			if err != nil {
				return err
			}
			status, err := c.GetStatus(ctx, &metapb.GetStatusRequest{})
			if err != nil {
				return err
			}
			ranges := viewRanges(m, viewDetails(found).Members, block.Geometry{ExtentSize: status.GetExtentSize()})
			return a.print(ranges, func(t *table) {
				t.row("OFFSET", "LENGTH", "READABLE", "NODES")
				for _, r := range ranges {
					t.row(strconv.FormatInt(r.Offset, 10), strconv.FormatInt(r.Length, 10),
						choose(r.Readable, "yes", "no"), strings.Join(r.Nodes, ","))
				}
			})
		}),
	}
}

// viewRanges merges adjacent extent groups that have the same nodes and state.
func viewRanges(m *metapb.VolumeMap, members []memberView, g block.Geometry) []rangeView {
	ranges := []rangeView{}
	for _, run := range m.GetRuns() {
		off := int64(run.GetIndex()) * g.RunSize()
		r := rangeView{Offset: off, Length: min(g.RunSize(), m.GetVolume().GetSize()-off)}
		for _, member := range members {
			if slices.Contains(run.GetDisks(), member.DiskID) {
				r.Nodes = append(r.Nodes, member.Node)
				r.Readable = r.Readable || member.inSync() && !member.Away
			}
		}
		slices.Sort(r.Nodes)
		if n := len(ranges); n > 0 {
			if last := &ranges[n-1]; last.Offset+last.Length == off && last.Readable == r.Readable && slices.Equal(last.Nodes, r.Nodes) {
				last.Length += r.Length
				continue
			}
		}
		ranges = append(ranges, r)
	}
	return ranges
}
