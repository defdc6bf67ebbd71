package consensus

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	hraft "github.com/hashicorp/raft"
	"github.com/hashicorp/raft-wal/segment"
	"github.com/hashicorp/raft-wal/types"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// truncationCase is a log, and a snapshot at index 10.
type truncationCase struct {
	t         *testing.T
	logs      *logStore
	snapshots *snapshotStore
}

func newTruncationCase(t *testing.T, log span) truncationCase {
	c := truncationCase{t, testkit.Must(openLog(t.TempDir(), 64<<10, testLog(t))), testkit.Must(openSnapshots(t.TempDir(), testLog(t)))}
	t.Cleanup(func() { testkit.Check(t, c.logs.close()) })
	testkit.Check(t, testkit.Must(c.snapshots.Create(1, 10, 1, hraft.Configuration{}, 1, nil)).Close())
	if log.last > 0 {
		testkit.Check(t, c.logs.StoreLogs(entries(log.first, log.last)))
	}
	return c
}

// obstructSegment fails a deletion, which must create the segment that begins at an index.
func obstructSegment(index uint64) func(truncationCase) {
	return func(c truncationCase) {
		id := testkit.Must(c.logs.meta.Load(c.logs.dir)).NextSegmentID
		testkit.Check(c.t, os.Mkdir(filepath.Join(c.logs.dir, segment.FileName(types.SegmentInfo{BaseIndex: index, ID: id})), 0o700))
	}
}

func (c truncationCase) expect(err error, refusal string, left span) {
	c.t.Helper()
	if (err == nil) != (refusal == "") || !strings.Contains(fmt.Sprint(err), refusal) {
		c.t.Errorf("got %v, want the refusal %q", err, refusal)
	}
	if first, last, _ := bounds(c.logs); (span{first, last}) != left { // a closed log shows as empty
		c.t.Errorf("the log has %d to %d, want %v", first, last, left)
	}
}

func TestTruncationRulesAtAStart(t *testing.T) {
	intact, newer := func(truncationCase) {}, snapshotID(12, 1)
	damaged := func(c truncationCase) { testkit.Check(c.t, os.WriteFile(c.snapshots.path(newer), nil, 0o600)) }
	twoDamaged := func(c truncationCase) {
		damaged(c)
		testkit.Check(c.t, os.WriteFile(c.snapshots.path(snapshotID(11, 1)), nil, 0o600))
	}
	stuck := func(c truncationCase) {
		damaged(c)
		testkit.Check(c.t, os.Mkdir(filepath.Join(c.snapshots.dir, newer+".bad"), 0o700))
	}
	badEntry := func(c truncationCase) { testkit.Check(c.t, c.logs.StoreLog(&hraft.Log{Index: 11})) }
	closed := func(c truncationCase) { testkit.Check(c.t, c.logs.wal.Close()) }
	unlistable := func(c truncationCase) { c.snapshots.dir = c.snapshots.path(snapshotID(10, 1)) }
	for name, row := range map[string]struct {
		log, left span
		change    func(truncationCase)
		refusal   string
		snapshots int // that are left
	}{
		"an empty log needs no write":       {span{}, span{}, obstructSegment(1), "", 1},
		"it ends before the snapshot":       {span{3, 9}, span{}, intact, "", 1},
		"it ends at the snapshot":           {span{3, 10}, span{3, 10}, intact, "", 1},
		"it ends after the snapshot":        {span{3, 11}, span{3, 11}, intact, "", 1},
		"it begins after the snapshot":      {span{11, 12}, span{11, 12}, intact, "", 1},
		"it begins after a gap":             {span{12, 13}, span{12, 13}, intact, "no entries 11 to 11", 1},
		"it ends before a damaged snapshot": {span{3, 11}, span{3, 11}, damaged, "no entries 12 to 12", 2},
		"it ends at a damaged snapshot":     {span{3, 12}, span{3, 12}, damaged, "", 1},
		"two snapshots are damaged":         {span{3, 12}, span{3, 12}, twoDamaged, "", 1},
		"its last entry is damaged":         {span{3, 10}, span{3, 11}, badEntry, "entry 11", 1},
		"the listing fails":                 {span{1, 9}, span{1, 9}, unlistable, "not a directory", 0},
		"the bounds cannot be read":         {span{}, span{}, closed, "closed", 1},
		"the deletion fails":                {span{3, 9}, span{3, 9}, obstructSegment(10), "write the Raft log", 1},
		"the setting aside fails":           {span{3, 12}, span{3, 12}, stuck, ".bad", 2},
	} {
		t.Run(name, func(t *testing.T) {
			c := newTruncationCase(t, row.log)
			row.change(c)
			found, err := inspect(c.snapshots, c.logs, testLog(t))
			if c.expect(err, row.refusal, row.left); err == nil && (found.snapshot != 10 || found.last != max(10, row.left.last)) {
				t.Errorf("found %+v", found)
			}
			if ids, _ := c.snapshots.ids(); len(ids) != row.snapshots {
				t.Errorf("the snapshots %v are left", ids)
			}
		})
	}
}

// The disk has the entries 3 to 10, and the failed write began at next.
func TestTruncationRulesAfterAFailedWrite(t *testing.T) {
	intact := func(truncationCase) {}
	for name, row := range map[string]struct {
		next    uint64
		change  func(truncationCase)
		refusal string
		left    span
	}{
		"no entry reached the disk": {11, intact, "", span{3, 10}},
		"one did":                   {10, intact, "", span{3, 9}},
		"several did":               {7, intact, "", span{3, 6}},
		"it was the first write":    {3, intact, "", span{}},
		"the reopening fails":       {7, func(c truncationCase) { c.logs.dir += "/missing" }, "reopen after", span{3, 10}},
		"the deletion fails":        {7, obstructSegment(7), "undo a failed write", span{3, 10}},
	} {
		t.Run(name, func(t *testing.T) {
			c := newTruncationCase(t, span{3, 10})
			row.change(c)
			c.logs.next = row.next
			if c.expect(c.logs.recover(), row.refusal, row.left); row.refusal == "" {
				c.expect(errors.Join(c.logs.StoreLogs(entries(row.next, 12)), c.logs.open()), "", span{3, 12})
			}
		})
	}
}
