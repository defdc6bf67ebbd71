package core

import (
	"fmt"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
)

func TestWhichGroupsShareAMigration(t *testing.T) {
	all := []block.GroupIndex{0, 1, 2, 3}
	for name, row := range map[string]struct {
		sparse []block.GroupIndex
		change func(*Move)
		fails  bool // the first attempt
		want   string
	}{
		"all are nearly empty": {sparse: all, want: "[[0 1 2 3]]"},
		"the first is full":    {sparse: all[1:], want: "[[0] [1 2 3]]"},
		"the third is full":    {sparse: []block.GroupIndex{0, 1, 3}, want: "[[0 1] [2] [3]]"},
		"level 12":             {sparse: all, change: func(m *Move) { m.Batches = false }, want: "[[0] [1] [2] [3]]"},
		"a write waits":        {sparse: all, change: func(m *Move) { m.Urgent = true }, want: "[[0] [1] [2] [3]]"},
		"a batch fails":        {sparse: all, fails: true, want: "[[0 1 2 3] [0] [1] [2] [3]]"},
	} {
		move, groups := moveOf(3, 4, all...), []ExtentGroup{}
		if move.Batches = true; row.change != nil {
			row.change(&move)
		}
		for _, group := range all {
			groups = append(groups, ExtentGroup{group, []block.DiskID{numbered(1), numbered(2), numbered(3)}})
		}
		m := byHand(t, move, groups, 1, 2, 3)
		m.sparse = row.sparse
		m.replace = func() (ExtentGroup, error) {
			return ExtentGroup{m.askedGroup, []block.DiskID{numbered(1), numbered(2), numbered(4)}}, nil
		}
		var batches [][]block.GroupIndex
		m.hold = func(a Action) bool {
			arrival, ok := a.(ArriveGroups)
			if m.down[4] = ok && row.fails && len(batches) == 0; ok {
				batches = append(batches, slices.Clone(arrival.ExtentGroups))
			}
			return false
		}
		m.pump()
		m.open()
		m.tick(100)
		if got, left := fmt.Sprint(batches), m.c.replicaOn(numbered(3)).groups; got != row.want || left > 0 {
			t.Errorf("%s: the batches are %s, want %s; %d groups have not moved", name, got, row.want, left)
		}
	}
}
