package backup

import (
	"errors"
	"maps"
	"slices"
	"sync/atomic"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// collectionCase has a deleted backup whose objects all remain, and two that are based on it. The
// unfinished one has no checkpoint.
type collectionCase struct {
	*rig
	deleted, finished, unfinished known
}

func newCollectionCase(t *testing.T) collectionCase {
	g := newRig(t, nil)
	load := func(b Backup) known {
		return testkit.Must(g.process(nil).load(t.Context(), testkit.Must(parseID(b.ID))))
	}
	deleted, second := load(g.create(0)), g.create(1)
	g.dropSummary(deleted.id)
	delete(g.objects, load(second).id.record(manifestRecord))
	delete(g.objects, load(second).id.record(checkpointRecord))
	whole := &sparseSource{history: history(), n: 2, incomparable: true} // so that it patches no chunk
	c := collectionCase{g, deleted, load(testkit.Must(g.process(nil).Create(t.Context(), snapshotOf(2), whole, CreateOptions{}))), load(second)}
	delete(g.objects, deleted.id.record(startRecord))
	return c
}

func (c collectionCase) fork() collectionCase { c.rig = c.rig.fork(); return c }

func (c collectionCase) rootOf(k known) string { return k.id.group.key(rootPlace, *k.Root) }

func (c collectionCase) firstShardOf(k known) string {
	return k.id.group.key(0, testkit.Must(c.process(nil).readRoot(c.t.Context(), k.id.group, *k.Root, k.Size))[0].ref)
}

func candidates(keys ...string) (list []candidate) {
	for _, key := range keys {
		n, _ := parseKey(key)
		list = append(list, candidate{object{key: key}, n})
	}
	return list
}

// The candidates are the deleted backup's manifest, its root, and a chunk that only that root needs.
func TestCollectionMarks(t *testing.T) {
	base := newCollectionCase(t)
	done, begun, full := base.finished, base.unfinished, known{id: base.unfinished.id, state: Unfinished}
	batch := candidates(base.deleted.id.record(manifestRecord), base.rootOf(base.deleted), base.chunkKey("b"))
	roots, shards := []string{base.rootOf(done), base.rootOf(begun)}, []string{base.firstShardOf(done), base.firstShardOf(begun)}
	for name, row := range map[string]struct {
		live    []known
		missing []string
		garbage int
	}{
		"a finished backup":              {[]known{done}, nil, 3},
		"an unfinished one":              {[]known{begun}, nil, 1},
		"an unfinished full one":         {[]known{full}, nil, 3},
		"one that has lost its base":     {[]known{begun}, roots, 2},
		"one that has lost a part of it": {[]known{begun}, shards, 2},
		"beside a damaged root":          {[]known{done, begun}, roots, 1},
		"beside a damaged shard":         {[]known{done, begun}, shards, 1},
	} {
		c := base.fork()
		maps.DeleteFunc(c.objects, func(key string, _ []byte) bool { return slices.Contains(row.missing, key) })
		m := newMarking(c.process(nil), done.id.group, row.live, batch, nil)
		for _, k := range row.live {
			testkit.Check(t, m.mark(t.Context(), k))
		}
		if got := m.garbage(batch); len(got) != row.garbage {
			t.Errorf("%s: the garbage is %v, want %d objects", name, got, row.garbage)
		}
	}
}

func TestCollectionKnowsWhatABackupHasBuiltOn(t *testing.T) {
	root, other := ref{owner: owner{1}}, ref{owner: owner{2}}
	for rec, want := range map[record]bool{
		{Format: firstFormat}:                   true, // of release 0.5.0
		{Format: firstFormat, BaseRoot: &root}:  true,
		{Format: firstFormat, BaseRoot: &other}: false,
		{Format: patchFormat}:                   false,
		{Format: patchFormat, BaseRoot: &root}:  true,
		{Format: patchFormat, BaseRoot: &other}: false,
	} {
		if rec.builtOn(root) != want {
			t.Errorf("format %d with %v: want %t", rec.Format, rec.BaseRoot, want)
		}
	}
}

// Only a backup of release 0.5.0 has another's chain.
func TestCollectionKeepsTheSuspectRecordsInUse(t *testing.T) {
	c := newCollectionCase(t)
	chained := c.finished
	chained.Chain = c.deleted.ID
	batch := candidates(c.deleted.id.record(suspectRecord))
	for name, row := range map[string]struct {
		live    known
		garbage int
	}{"a finished successor": {c.finished, 1}, "an unfinished one": {c.unfinished, 0}, "one of its chain": {chained, 0}} {
		if got := newMarking(c.process(nil), c.deleted.id.group, []known{row.live}, batch, nil).garbage(batch); len(got) != row.garbage {
			t.Errorf("with %s, the garbage is %v", name, got)
		}
	}
}

func TestCollectionMeetsAnUnreadableIndex(t *testing.T) {
	base := newCollectionCase(t)
	done, begun, damage := base.finished, base.unfinished, missing("index")
	checkpoint := begun.id.record(checkpointRecord)
	for name, row := range map[string]struct {
		backup         known
		cause          error
		written, fails string // keys
		keep           bool
		err            error
	}{
		"finished":                     {backup: done, cause: damage, keep: true},
		"with a checkpoint":            {backup: begun, cause: damage, written: checkpoint, keep: true},
		"without a checkpoint":         {backup: begun, cause: damage},
		"finished meanwhile":           {backup: known{id: done.id, state: Unfinished}, cause: damage, err: errAgain},
		"deleted meanwhile":            {backup: base.deleted, cause: damage, err: errAgain},
		"the read only failed":         {backup: begun, cause: errInjected, err: errInjected},
		"the checkpoint is unreadable": {backup: begun, cause: damage, fails: checkpoint, err: errInjected},
		"the manifest is unreadable":   {backup: begun, cause: damage, fails: begun.id.record(manifestRecord), err: errInjected},
	} {
		c := base.fork()
		c.objects[row.written] = []byte("x")
		m := newMarking(c.process(answering("get", row.fails, errInjected)), done.id.group, nil, nil, nil)
		if keep, err := m.handleUnreadable(t.Context(), row.backup, row.cause); keep != row.keep || !errors.Is(err, row.err) || (m.blocked != nil) != keep {
			t.Errorf("%s: keep %t, error %v, blocked by %v", name, keep, err, m.blocked)
		}
	}
}

func TestCollectionNoticesABackupThatTheCensusMissed(t *testing.T) {
	c := newCollectionCase(t)
	maps.DeleteFunc(c.objects, func(key string, _ []byte) bool {
		n, _ := parseKey(key)
		return n.id == c.unfinished.id && n.record == ""
	})
	for name, row := range map[string]struct {
		live, owner known // of the garbage
		want        error
	}{
		"it has no trace": {c.finished, c.deleted, nil},
		"it has a root":   {c.unfinished, c.deleted, errAgain},
		"it owns garbage": {c.finished, c.unfinished, errAgain},
	} {
		run := collection{r: c.process(nil), group: c.deleted.id.group}
		if err := run.confirm(t.Context(), []known{row.live}, candidates(row.owner.id.record(checkpointRecord)), testkit.Must(run.listRoots(t.Context()))); !errors.Is(err, row.want) {
			t.Errorf("%s: got %v, want %v", name, err, row.want)
		}
	}
	// Of many owners, the first cannot be checked.
	garbage := candidates(c.unfinished.id.record(checkpointRecord))
	for range 20 {
		garbage = append(garbage, candidates(newID(c.deleted.id.group).record(checkpointRecord))...)
	}
	var asked atomic.Bool
	run := collection{group: c.deleted.id.group, r: c.process(func(verb, _ string, apply func()) error {
		if apply(); verb == "get" && !asked.Swap(true) {
			return errInjected
		}
		return nil
	})}
	expectError(t, run.confirm(t.Context(), []known{c.finished, c.unfinished}, garbage, nil), errInjected)
}

func TestCollectionChecksAListingThatShowsTheDeletedBackup(t *testing.T) {
	c := newCollectionCase(t)
	for answer, want := range map[error]int{nil: 1, errInjected: 0} {
		run := collection{r: c.process(answering("get", c.finished.id.record(startRecord), answer)), group: c.deleted.id.group, deleted: c.finished.id}
		if live, err := run.count(t.Context()); len(live) != want || !errors.Is(err, answer) {
			t.Errorf("with the answer %v: %d live backups, %v", answer, len(live), err)
		}
	}
}

func TestCollectionMakesRoomOnlyWithRecordsThatItHasSeen(t *testing.T) {
	for _, seen := range []bool{true, false} {
		c := newCollectionCase(t)
		checkpoint, denied := c.deleted.id.record(checkpointRecord), ""
		if c.objects[checkpoint] = []byte("x"); !seen {
			denied = checkpoint
		}
		run := collection{r: c.process(answering("get", denied, nil)), deleted: c.deleted.id}
		if err := run.makeRoom(t.Context()); err != nil || (c.objects[checkpoint] == nil) != seen {
			t.Errorf("seen %t: %q are left, %v", seen, c.keys(recordRoot), err)
		}
	}
}

func TestCollectionReportsWhatItFrees(t *testing.T) {
	c := newCollectionCase(t)
	c.template.collectBatch = 2
	c.objects[c.deleted.id.record(startRecord)+temporaryMark+"1"] = []byte("x")
	var want, reported Freed
	for _, key := range c.keys(c.deleted.id.record("")) {
		want.Objects, want.Bytes = want.Objects+1, want.Bytes+int64(len(c.objects[key]))
	}
	freed := testkit.Must(c.process(nil).Collect(t.Context(), c.deleted.id.String(), func(f Freed) { reported = f }))
	if freed != want || reported != want {
		t.Errorf("freed %+v, reported %+v, want %+v", freed, reported, want)
	}
}

// A repeated write can bring back a start record that the census did not find.
func TestCollectionRemovesNoStartRecord(t *testing.T) {
	c := newCollectionCase(t)
	start := c.unfinished.id.record(startRecord)
	testkit.Must(c.process(func(verb, key string, apply func()) error {
		if verb == "put" { // the census begins
			delete(c.objects, start)
		}
		if apply(); verb == "remove" && key == start {
			t.Error("the collection removes a start record")
		}
		return nil
	}).Collect(t.Context(), c.deleted.id.String(), nil))
}
