package cli

import (
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// An operator who reads "drained" may pull the disk, so the word must wait until the disk is empty.
func TestDrainedOnlyWhenEmpty(t *testing.T) {
	for _, left := range []int64{0, 3} {
		c := &canned{disks: []*metapb.Disk{{Id: diskA, Node: "n1", Path: "/mnt/a", Drained: true, Runs: left}}}
		for _, line := range []string{"node drain n1", "disk drain n1:/mnt/a", "disk list"} {
			_, out, errs := c.gabion(t, strings.Fields(line)...)
			if strings.Contains(out, "drained") != (left == 0) || strings.Contains(out, "draining") != (left > 0) {
				t.Errorf("%s with %d extent groups left:\n%s%s", line, left, out, errs)
			}
		}
	}
}

func TestNodeIsDrainedOnlyWithAllItsDisks(t *testing.T) {
	for both, want := range map[bool]string{false: "partly", true: "drained"} {
		disks := []*metapb.Disk{{Node: "n1", Drained: true}, {Node: "n1", Drained: both}, {Node: "n2"}}
		n := nodeView{Name: "n1"}
		n.addDrainState(disks)
		if got, _ := n.drainColumns(disks); got != want {
			t.Errorf("both disks drained %t: the node is %q, want %q", both, got, want)
		}
	}
}
