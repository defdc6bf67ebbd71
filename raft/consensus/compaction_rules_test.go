package consensus

import (
	"errors"
	"os"
	"testing"

	hraft "github.com/hashicorp/raft"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// Raft deletes a range from a log with the entries 3 to 10.
func TestLogDeletionRules(t *testing.T) {
	for name, row := range map[string]struct {
		keep          uint64
		deleted, left span
		gap, compacts bool
	}{
		"nothing is known to be covered": {0, span{3, 9}, span{3, 10}, false, false},
		"the older snapshot needs all":   {3, span{3, 9}, span{3, 10}, false, false},
		"it covers one entry":            {4, span{3, 9}, span{4, 10}, false, true},
		"it covers more than the range":  {9, span{3, 5}, span{6, 10}, false, true},
		"a snapshot was installed":       {3, span{3, 10}, span{}, false, false},
		"the tail conflicts":             {3, span{7, 10}, span{3, 6}, true, false},
	} {
		s := testkit.Must(openLog(t.TempDir(), 64<<10, testLog(t)))
		s.keep = func() uint64 { return row.keep }
		testkit.Check(t, errors.Join(s.StoreLogs(entries(3, 10)), s.DeleteRange(row.deleted.first, row.deleted.last)))
		first, last, err := bounds(s)
		if (span{first, last}) != row.left || s.hasGap() != row.gap || s.compacts != row.compacts {
			t.Errorf("%s: the log has %d to %d; gap: %t, compacts: %t", name, first, last, s.hasGap(), s.compacts)
		}
		// Had the deletion failed, the repair would delete from next on.
		if want := max(last+1, 3); s.next != want {
			t.Errorf("%s: the next index is %d, want %d", name, s.next, want)
		}
		testkit.Check(t, errors.Join(err, s.close()))
		if s.DeleteRange(3, 10) == nil || s.broken {
			t.Errorf("%s: a deletion is attempted although the bounds cannot be read", name)
		}
	}
}

func TestLogDeletionRulesAfterAnotherChange(t *testing.T) {
	s := testkit.Must(openLog(t.TempDir(), 64<<10, testLog(t)))
	defer s.close()
	s.keep = func() uint64 { return 5 }
	testkit.Check(t, s.StoreLogs(entries(1, 12)))
	for i, compacts := range []bool{false, true} {
		s.broken, s.compacts, s.next = true, compacts, 11 // a failed append has left 11 and 12
		testkit.Check(t, s.DeleteRange(1, uint64(1+i)))
		if last := testkit.Must(s.LastIndex()); last != 10 || s.compacts != compacts {
			t.Errorf("after a failure, the log ends at %d; compacts: %t", last, s.compacts)
		}
	}
	if s.DeleteRange(6, 7) == nil || s.hasGap() {
		t.Error("a deletion in the middle is accepted")
	}
	testkit.Check(t, errors.Join(s.DeleteRange(9, 10), s.DeleteRange(7, 10), s.DeleteRange(8, 10), s.DeleteRange(7, 8)))
	testkit.Check(t, errors.Join(s.GetLog(7, new(hraft.Log)), s.GetLog(10, new(hraft.Log))))
	if err := s.DeleteRange(1, 10); err != nil || s.hasGap() {
		t.Errorf("deleting everything: %v; gap: %t", err, s.hasGap())
	}
}

// The snapshots have the indexes 1 to count.
func TestSnapshotDeletionRules(t *testing.T) {
	for count, older := range []uint64{0, 0, 1, 2, 3} {
		s := testkit.Must(openSnapshots(t.TempDir(), testLog(t)))
		for i := range uint64(count) {
			testkit.Check(t, os.WriteFile(s.path(snapshotID(i+1, 1)), nil, 0o600))
		}
		before := s.olderIndex()
		testkit.Check(t, s.deleteOld())
		if left := testkit.Must(s.ids()); len(left) != min(count, keptSnapshots) || before != older || s.olderIndex() != older {
			t.Errorf("of %d snapshots, %v are left, and the log is kept above %d", count, left, before)
		}
		testkit.Check(t, os.MkdirAll(s.path(snapshotID(0, 1))+"/obstacle", 0o700))
		if err := s.deleteOld(); (err != nil) != (count >= keptSnapshots) {
			t.Errorf("with %d snapshots and an older one that cannot be deleted: %v", count, err)
		}
	}
}
