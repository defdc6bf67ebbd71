package consensus

import (
	"errors"
	"testing"

	hraft "github.com/hashicorp/raft"

	"github.com/gabion-storage/gabion/internal/testkit"
)

var (
	errNotLeaderForTest      = hraft.ErrNotLeader
	errLeadershipLostForTest = hraft.ErrLeadershipLost
	errShutdownForTest       = hraft.ErrRaftShutdown
)

// entries are commands with the indexes from first to last.
func entries(first, last uint64) []*hraft.Log {
	var logs []*hraft.Log
	for i := first; i <= last; i++ {
		logs = append(logs, &hraft.Log{Index: i, Term: 1, Type: hraft.LogCommand, Data: wrap(make([]byte, 1000))})
	}
	return logs
}

// H81: nothing after the command that cannot be applied is, also not in the
// same batch, and no index counts as applied any more.
func TestH81RestOfTheBatch(t *testing.T) {
	m := newList()
	failed := 0
	f := &fsm{machine: m, wakeCompactor: func() {}, fail: func(error) { failed++ }}
	var batch []*hraft.Log
	for i, command := range []string{"a 1", "newer", "b 2", "newer", "c 3"} {
		batch = append(batch, &hraft.Log{Index: uint64(i + 10), Type: hraft.LogCommand, Data: wrap([]byte(command))})
	}
	responses := f.ApplyBatch(batch)
	if responses[0] != "1" || m.get("a") != "1" || m.get("b") != "" || m.get("c") != "" || failed != 1 || f.applied.index != 10 {
		t.Errorf("%v, %v, failed %d, applied %d", responses, m.copy(), failed, f.applied.index)
	}
	for _, r := range responses[1:] {
		if _, ok := r.(halted); !ok {
			t.Errorf("answered %v", r)
		}
	}
	if _, err := f.Snapshot(); err == nil {
		t.Error("a snapshot of it")
	}
}

// A log whose tail was truncated, as a deposed leader's is, can be reopened. raft-wal before 0.4.1
// lost track of the remaining entries.
func TestTakenBackEntriesAndRestart(t *testing.T) {
	dir := t.TempDir()
	for round := range uint64(3) {
		s, err := openLog(dir, 64<<10, testLog(t))
		testkit.Check(t, err)
		for index := uint64(1); index <= 5*round; index++ {
			if err := s.GetLog(index, new(hraft.Log)); err != nil {
				t.Fatalf("entry %d: %v", index, err)
			}
		}
		next := 5*round + 1
		testkit.Check(t, errors.Join(s.StoreLogs(entries(next, next+9)), s.DeleteRange(next+5, next+9), s.close()))
	}
}
