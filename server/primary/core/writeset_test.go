package core

import (
	"math/bits"
	"reflect"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// A period that lacks some writes must stay until a round of expiry has ended. Otherwise a resync would
// skip those writes.
func TestWriteSetAging(t *testing.T) {
	some, more := map[int64]uint64{1: 1}, map[int64]uint64{2: 1}
	for name, row := range map[string]struct {
		older, newer writeSet
		ages, known  bool
	}{
		"the last round has ended":           {writeSet{}, writeSet{words: more}, true, true},
		"it was interrupted":                 {writeSet{words: some}, writeSet{words: more}, false, true},
		"it was, and its period overflowed":  {writeSet{unknown: true}, writeSet{words: more}, false, false},
		"the newer period has overflowed":    {writeSet{}, writeSet{unknown: true}, true, false},
		"it has, after an interrupted round": {writeSet{words: some}, writeSet{unknown: true}, false, false},
	} {
		w, want := writes{row.older, row.newer}, writes{row.older, row.newer}
		if row.ages {
			want = writes{older: row.newer}
		}
		if w.age(); !reflect.DeepEqual(w, want) || w.known() != row.known {
			t.Errorf("%s: got %+v, known: %t", name, w, w.known())
		}
	}
}

func TestWriteSetOverflow(t *testing.T) {
	const small, large = 1 << 20, 2 * minWords * bytesPerWord
	for name, row := range map[string]struct {
		size, older, newer, last int64 // the volume's bytes; the entries of both periods and of the last write
		replicas                 int
		known                    bool
	}{
		"room is left":               {small, 10, 10, minWords - 20, 2, true},
		"one entry too many":         {small, 10, 10, minWords - 19, 2, false},
		"a large volume has more":    {large, 10, 10, 2*minWords - 20, 2, true},
		"one too many for that":      {large, 10, 10, 2*minWords - 19, 2, false},
		"an earlier write overflows": {small, 10, minWords, 1, 2, false},
		"one replica":                {small, 1, 1, 1, 1, false},
	} {
		var w writes
		var off int64
		for i, words := range []int64{row.older, row.newer, row.last} {
			w.note(wholeRange(off, off+words*wordSize), row.size, row.replicas)
			if off += words * wordSize; i == 0 {
				w.age()
			}
		}
		if w.known() != row.known || !row.known && w.newer.words != nil {
			t.Errorf("%s: known: %t, with %d entries", name, w.known(), len(w.newer.words))
		}
	}
}

// The set has exactly the blocks that the writes of both periods touch.
func TestWriteSetBlocks(t *testing.T) {
	const b, size = block.FillBlock, 2 * block.MaxFill
	var w writes
	want := make([]block.BlockSet, 2)
	for i, r := range []block.Range{
		{Offset: 0, Length: 1}, {Offset: 5*b - 1, Length: 2}, {Offset: 9 * b, Length: b},
		{Offset: wordSize - b, Length: wordSize + 2*b}, {Offset: block.MaxFill + 3*b, Length: 2 * b},
	} {
		if w.note(wholeRange(r.Offset, r.Offset+r.Length), size, 2); i == 1 {
			w.age()
		}
		for at := r.Offset / b * b; at < r.Offset+r.Length; at += b {
			want[at/block.MaxFill].Add(at % block.MaxFill)
		}
	}
	if got := w.writtenBlocks(0, size); !slices.Equal(got, want) {
		t.Errorf("got %x, want %x", got, want)
	}
	if got := w.writtenBlocks(8*b, 3*b); !slices.Equal(got, []block.BlockSet{block.BlocksBetween(b, 2*b)}) {
		t.Errorf("within a word: got %x", got)
	}
	for off, length := range map[int64]int64{wordSize: wordSize, 9 * b: b} {
		if got := w.writtenBlocks(off, length); got != nil {
			t.Errorf("a range that was wholly written: got %x", got)
		}
	}
	if w.older.unknown = true; w.writtenBlocks(0, size) != nil {
		t.Error("an incomplete set selects blocks")
	}
}

func TestWriteSetRegions(t *testing.T) {
	g := block.Geometry{ExtentSize: 64 << 20}
	var w writes
	w.note(wholeRange(g.ExtentSize+2*g.RegionSize(), g.ExtentSize+3*g.RegionSize()), g.GroupSize(), 2)
	w.age()
	w.note(wholeRange(g.ExtentSize-1, g.ExtentSize+1), g.GroupSize(), 2)
	want := []block.DirtyExtent{{Extent: 0, Regions: 1 << 63}, {Extent: 1, Regions: 0b101}}
	for n := range block.ExtentIndex(block.ExtentsPerGroup) {
		want = append(want, block.DirtyExtent{Extent: block.GroupIndex(2).First() + n, Regions: ^uint64(0)})
	}
	if got := w.writtenRegions(g, []block.GroupIndex{2}); !slices.Equal(got, want) {
		t.Errorf("got %x", got)
	}
}

// In small extents, an entry spans several regions.
func TestWriteSetRegionsOfSmallExtents(t *testing.T) {
	g := block.Geometry{ExtentSize: 4 * block.MinExtentSize}
	var w writes
	w.note(wholeRange(2*wordSize-1, 2*wordSize), g.GroupSize(), 2)
	want := []block.DirtyExtent{{Extent: g.Extent(wordSize), Regions: g.Regions(g.Extent(wordSize), wordSize, wordSize)}}
	if got := w.writtenRegions(g, nil); !slices.Equal(got, want) || bits.OnesCount64(got[0].Regions) < 2 {
		t.Errorf("got %x, want %x", got, want)
	}
}

// withOneWrite returns a volume whose write set is known, and has the first block. Three live replicas
// hold the data, and a fourth has none.
func withOneWrite(t *testing.T) *Core {
	c := byHand(t, Move{}, []ExtentGroup{{Disks: []block.DiskID{numbered(1), numbered(2), numbered(3)}}}, 1, 2, 3, 4).c
	for _, rep := range c.replicas {
		rep.state = replicaLive
	}
	c.reconciliation.due, c.out.Actions, c.expiry.writes = false, nil, writes{}
	c.expiry.writes.note(wholeRange(0, block.FillBlock), c.info.Size, 3)
	return c
}

// A round forgets a write only when all replicas have synced the write and the metadata has their later
// stamps. In each row, the syncs end after two ticks, and the stamps are witnessed after two more.
func TestWriteSetForgetsAtTheEndOfARound(t *testing.T) {
	const upto = 5
	running := func(first block.Sequence) func(*Core) {
		return func(c *Core) { c.lists[opRunning].head = &Op{first: first} }
	}
	for name, row := range map[string]struct {
		tick                   int // before which the change happens
		change                 func(*Core)
		phase                  expiryPhase
		syncs, clears, forgets int // forgets is the tick at which the write leaves the set
	}{
		"all goes well":            {1, func(*Core) {}, expiryIdle, 3, 3, 5},
		"no replica has data":      {1, func(c *Core) { c.replicas = c.replicas[3:] }, expiryIdle, 0, 0, 1},
		"no round runs":            {1, func(c *Core) { c.expiry.phase = expiryIdle }, expiryIdle, 0, 0, 0},
		"a replica is lost":        {5, func(c *Core) { c.replicas[1].state = replicaUnreachable }, expiryIdle, 3, 0, 0},
		"the write still runs":     {1, running(upto), expiryDraining, 0, 0, 0},
		"a later write runs":       {1, running(upto + 1), expiryIdle, 3, 3, 5},
		"the replicas differ":      {1, func(c *Core) { c.diverged = true }, expiryDraining, 0, 0, 0},
		"a flush may still come":   {1, func(c *Core) { c.stamps.nextAt++ }, expiryIdle, 0, 3, 5},
		"a sync is too old":        {3, func(c *Core) { c.replicas[1].sync.secured = 0 }, expirySyncing, 3, 0, 0},
		"a sync is undone":         {5, func(c *Core) { c.replicas[1].sync.secured = 0 }, expirySyncing, 3, 0, 0},
		"a stamp is too old":       {5, func(c *Core) { c.replicas[1].stamp.witnessed-- }, expiryStamping, 3, 0, 0},
		"a newer stamp is issued":  {4, func(c *Core) { c.stamps.issued++ }, expiryIdle, 3, 3, 5},
		"a replica clears already": {1, func(c *Core) { c.replicas[1].clear.running = true }, expiryIdle, 3, 2, 5},
	} {
		c := withOneWrite(t)
		e := &c.expiry
		e.phase, e.upto = expiryDraining, upto
		c.clock.tick, c.stamps = time.Minute, stamps{issued: 7, written: true, nextAt: time.Minute + syncBeforeStamp}
		forgets := 0
		for tick := 1; tick <= 5; tick++ {
			for _, rep := range c.replicas {
				if !rep.holdsData() {
					continue
				}
				switch tick {
				case 3:
					rep.sync.secured = 1
				case 5:
					rep.stamp.witnessed = 8
				}
			}
			if tick == row.tick {
				row.change(c)
			}
			if e.advance(c); forgets == 0 && len(e.writes.writtenRegions(c.geometry, nil)) == 0 {
				forgets = tick
			}
		}
		var syncs, clears int
		for _, a := range c.out.Actions {
			switch a := a.(type) {
			case SyncReplica:
				syncs++
			case ClearDirtyBits:
				if a == (ClearDirtyBits{Replica: a.Replica, Upto: upto, Equal: true, Expire: true}) {
					clears++
				}
			}
		}
		if e.phase != row.phase || syncs != row.syncs || clears != row.clears || forgets != row.forgets {
			t.Errorf("%s: phase %d, %d syncs, %d clears, forgets at tick %d", name, e.phase, syncs, clears, forgets)
		}
	}
}

// The write set has extent 0. The replicas' dirty bits have extent 1, and one of another group.
func TestWriteSetReplacesDirtyBits(t *testing.T) {
	suspect := func(_ *Core, rep *Replica) { rep.seal.checksums, rep.seal.Suspect = true, true }
	for name, row := range map[string]struct {
		change                    func(*Core, *Replica)
		asked, extents, uncertain int // replicas whose dirty bits are read; extents to compare, and to check later
		first                     block.ExtentIndex
	}{
		"it is known":              {func(*Core, *Replica) {}, 1, 1, 0, 0},
		"it is unknown":            {func(c *Core, rep *Replica) { suspect(c, rep); c.expiry.writes.older.unknown = true }, 3, 1, 0, 1},
		"the volume is a snapshot": {func(c *Core, _ *Replica) { c.info.Snapshot = true }, 3, 1, 0, 1},
		"the replica has crashed":  {suspect, 1, 1, 2, 0},
		"it also lacked extents":   {func(c *Core, rep *Replica) { suspect(c, rep); rep.restored = []block.GroupIndex{0} }, 1, block.ExtentsPerGroup, 1, 0},
		"it is a move's target": {func(c *Core, rep *Replica) {
			rep.host, rep.resync.survey = c.replicas[3], &survey{data: allData()}
			c.migration.batch.groups = []block.GroupIndex{0}
		}, 0, block.ExtentsPerGroup, 0, 0},
		"it is lost meanwhile": {func(c *Core, rep *Replica) { c.info.Snapshot, rep.state = true, replicaUnreachable }, 3, 0, 0, 0},
	} {
		c := withOneWrite(t)
		rep, j := c.replicas[2], &resync{}
		rep.state, rep.resync = replicaResyncing, j
		row.change(c, rep)
		c.findRegions(rep, slices.Clone(c.replicas[:2]))
		c.resyncDirtyBitsRead(rep, []block.DirtyExtent{{Extent: 1, Regions: 1}, {Extent: block.ExtentsPerGroup, Regions: 1}})
		c.resyncDirtyBitsRead(rep, nil) // a stray answer
		var asked []*Replica
		for _, a := range c.out.Actions {
			if a, ok := a.(ReadDirtyBits); ok {
				asked = append(asked, a.Of...)
			}
		}
		if len(asked) != row.asked || slices.Contains(asked, rep) != (asked != nil) || j.exact != (row.asked == 1) ||
			(j.running > 0) != (rep.host != nil) ||
			len(j.dirtyBits) != row.extents ||
			len(j.uncertain) != row.uncertain || row.extents > 0 && (j.dirtyBits[0].Extent != row.first || j.phase != resyncComparing) {
			t.Errorf("%s: %d replicas are asked; the resync is %+v", name, len(asked), j)
		}
	}
}
