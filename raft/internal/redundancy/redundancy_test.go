package redundancy

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/internal/statetest"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Of five nodes, n0 has a replica of v0 and v5 (with n1 and n2), of v3 (n3, n4) and of v4 (n4, n1).
// v7 and v8 are snapshots of v0.
func TestWithout(t *testing.T) {
	for _, c := range []struct{ down, out, want string }{
		{"", "", "{[] []}"},
		{"n0", "", "{[] []}"},
		{"n3", "", "{[] [v3]}"},
		{"n2", "", "{[] [v0 v5 v7 v8]}"},
		{"n3 n4", "", "{[v3] [v4]}"},
		{"", "n4", "{[] [v3]}"},
		{"n3", "n4", "{[v3] []}"},
		{"n3", "n0", "{[] []}"},
	} {
		f := statetest.NewFleet(t, 5, 10, time.Unix(1e9, 0))
		for _, m := range f.View().ReplicaRecords(statetest.VolumeID(3)) {
			if query.Disk(f.View(), m.GetDiskId()).GetNode() == c.out {
				f.Fenced(3, &metapb.FencedCommand{Kind: &metapb.FencedCommand_MarkOut{MarkOut: &metapb.MarkOut{DiskId: m.GetDiskId()}}})
			}
		}
		risk := Without(f.View(), query.Live,
			func(d *metapb.Disk) bool { return d.GetNode() == "n0" },
			func(d *metapb.Disk) bool { return !strings.Contains(c.down, d.GetNode()) })
		if got := fmt.Sprint(risk); got != c.want {
			t.Errorf("with %q down and v3 out on %q, the risk is %s, want %s", c.down, c.out, got, c.want)
		}
	}
}
