package chain

import (
	"errors"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// fullDevice has no space beyond its reserve.
type fullDevice struct{ healthyDevice }

func (fullDevice) Available() int64 { return 0 }

// alternating returns records of zeros for every other block.
func alternating(count int64) (list entries) {
	for n := range count {
		list.add(entry{Range: blockAt(2 * n * BlockSize), Kind: Zeros})
	}
	return list
}

// chainOf returns a chain with a layer for each list of records.
func chainOf(t *testing.T, cfg Config, records ...entries) (*Chain, []*Layer) {
	c := New(cfg)
	t.Cleanup(c.Close)
	for _, list := range records {
		c.Append(block.VolumeID{}, nil).put(list)
	}
	testkit.Check(t, c.Commit(NoBase{}))
	return c, c.Layers()
}

func fullChainOf(t *testing.T, records ...entries) (*Chain, []*Layer) {
	cfg := configIn(t, noFaults)
	cfg.Device = fullDevice{}
	return chainOf(t, cfg, records...)
}

func mergeAll(t *testing.T, c *Chain) (steps int) {
	for ; c.Merging(); steps++ {
		testkit.Check(t, c.Merge(NoBase{}))
	}
	return steps
}

func TestPostponedMergeCostsBoundedWorkPerRound(t *testing.T) {
	const rounds = 6
	for _, records := range []int64{15_000, 150_000} {
		c, l := fullChainOf(t, nil, alternating(records))
		testkit.Check(t, l[1].Delete())
		pass, steps := mergeAll(t, c), 0
		version := c.version
		for range rounds {
			testkit.Must(c.Age())
			steps += mergeAll(t, c)
		}
		if steps < pass || steps > rounds*stepsPerAge || c.version != version {
			t.Errorf("%d records: %d steps and %d checkpoints in %d rounds", records, steps, c.version-version, rounds)
		}
		c.dir.Device = healthyDevice{}
		if testkit.Must(c.Age()); !c.Merging() {
			t.Errorf("%d records: the pause continues although there is room", records)
		}
	}
}

func TestDeletionEndsThePauseOfAMerge(t *testing.T) {
	c, l := fullChainOf(t, alternating(10), nil, alternating(10))
	testkit.Check(t, l[2].Delete())
	mergeAll(t, c)
	testkit.Check(t, l[1].Delete()) // the only reader of the records that were left
	if mergeAll(t, c); len(c.current()) != 1 {
		t.Errorf("%d layers remain, want 1", len(c.current()))
	}
}

// watchedDevice reports each query for free space, which a merge makes in the middle of a step.
type watchedDevice struct {
	healthyDevice
	queried func()
}

func (d watchedDevice) Available() int64 {
	d.queried()
	return d.healthyDevice.Available()
}

// The base overwrites a lost range without a save, so the heir must never read it there.
func TestMergeKeepsALossThatASaveFindsMeanwhile(t *testing.T) {
	lost := blockAt(mergeBlocks * 3 * BlockSize).Shift(BlockSize)
	for step := range 3 { // before, during and after the step of that block
		c, l := chainOf(t, configIn(t, noFaults), nil, alternating(3*mergeBlocks))
		c.dir.Device = watchedDevice{queried: func() {
			if pass := l[1].merge; pass.steps == step && !pass.repeated {
				l[1].giveUpUnknown(entry{Range: lost, Kind: unknown})
			}
		}}
		testkit.Check(t, l[1].Delete())
		for range 2 {
			mergeAll(t, c)
			testkit.Must(c.Age())
		}
		if found := testkit.Must(l[0].records(Ranges{lost})); len(c.current()) != 1 || len(found.rangesOf(Lost)) != 1 {
			t.Errorf("step %d: %d layers remain, and the heir has %v", step, len(c.current()), found)
		}
	}
}

func TestMergeVisitsAnUnreadableRangeInShortSteps(t *testing.T) {
	c, l := chainOf(t, configIn(t, noFaults), alternating(8*mergeBlocks), alternating(1))
	s := l[1].index.Load().segments[0]
	s.noteFailure()
	testkit.Check(t, errors.Join(c.dir.unlink(s.files()), l[1].Delete()))
	if steps := mergeAll(t, c); steps < 4 || steps > 9 {
		t.Errorf("the pass took %d steps", steps)
	}
	left := testkit.Must(l[1].records(Ranges{wholeVolume})).rangesOf(unreadable)
	if !slices.Equal(left, Ranges{wholeVolume}.Without(alternating(8*mergeBlocks).ranges())) {
		t.Errorf("the %d remaining ranges are not those that the heir reads", len(left))
	}
}

func TestScrubOfTheHeirRepairsTheIndexOfADeletedLayer(t *testing.T) {
	c, l := fullChainOf(t, nil, alternating(10))
	testkit.Check(t, l[1].Delete())
	mergeAll(t, c)
	damaged := l[1].index.Load().segments[0]
	testkit.Check(t, c.dir.unlink(damaged.files()[1:]))
	_, _, err := l[0].Own(Range{Off: 0, End: block.MaxFill})
	testkit.Check(t, errors.Join(err, c.Compact(t.Context())))
	if l[1].index.Load().segments[0] == damaged {
		t.Error("the segment was not rewritten")
	}
}

// A quota refuses writes although the device reports free space.
func TestCheckpointWithoutRoomForAMergeStoresOnlyNewEntries(t *testing.T) {
	c, l := chainOf(t, configIn(t, func(op vfstest.Op) error {
		if op.Kind == "write" && op.Offset+op.Length > pageSize {
			return block.ErrNoSpace
		}
		return nil
	}), alternating(entriesPerPage))
	l[0].put(alternating(entriesPerPage + 1)[entriesPerPage:])
	testkit.Check(t, l[0].storeIndex())
	if found := testkit.Must(c.Layers()[0].records(Ranges{wholeVolume})); len(found) != entriesPerPage+1 {
		t.Errorf("the layer has %d records", len(found))
	}
}

// tightDevice has few free bytes.
type tightDevice struct {
	fullDevice
	free int64
}

func (d tightDevice) Free() int64 { return d.free }

func TestCheckpointMergesWithinAQuarterOfTheFreeSpace(t *testing.T) {
	const pages = 32
	for free, segments := range map[int64]int{0: 2, 8*pages*pairSize - 1: 2, 8 * pages * pairSize: 1} {
		c, l := fullChainOf(t, alternating(pages*entriesPerPage))
		c.dir.Device = tightDevice{free: free}
		l[0].put(alternating(pages * entriesPerPage))
		if testkit.Check(t, l[0].storeIndex()); len(l[0].index.Load().segments) != segments {
			t.Errorf("with %d free bytes, twice %d pages are not in %d segments", free, pages, segments)
		}
	}
}
