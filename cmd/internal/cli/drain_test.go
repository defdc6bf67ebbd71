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
