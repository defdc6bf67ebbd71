package image

import (
	"bytes"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// openOffline opens volA on a file system that fails the test at any change.
func openOffline(t *testing.T, fs vfs.FS, rules *vfstest.Rules) (_ *OfflineImage, closeAll func()) {
	t.Helper()
	reads := []string{"opendir", "open", "readdir", "stat", "lock", "read", "seek", "statfile", "evict"}
	d, err := OpenOffline(vfstest.Inject(fs, func(op vfstest.Op) error {
		if !slices.Contains(reads, op.Kind) {
			t.Errorf("the offline reader calls %+v", op)
		}
		return rules.Hook(op)
	}), "/disk")
	testkit.Check(t, err)
	i, err := d.Image(volA)
	testkit.Check(t, err)
	return i, func() { i.Close(); testkit.Check(t, d.Close()) }
}

// After random writes, verdicts, damage and a power cut, both readers judge each block alike.
func TestOfflineReaderAgreesWithTheServer(t *testing.T) {
	const size, blocks = 2 * extent, 2 * extent / grain
	seen := map[block.Condition]bool{}
	for seed := range uint64(30) {
		l, random := newSumsLab(t, extent), rand.New(rand.NewPCG(seed, 0))
		for seq := 1; seq <= 12; seq++ {
			off := random.Int64N(blocks) * grain
			switch random.IntN(8) {
			case 0:
				age(t, l.Image)
			case 1:
				tamper(t, l.Image, off, fill(0xee, grain))
			case 2:
				testkit.Check(t, l.SetChecksums(true))
				testkit.Check(t, verdict(l.Image, block.Condemn, off, 7))
			case 3:
				testkit.Check(t, l.SetChecksums(seed%3 != 0))
			default:
				testkit.Check(t, do(l.Image, put(seq, off, fill(byte(seq), grain))))
			}
		}
		l.mem = l.mem.Crash(seed)
		if seed%4 == 0 {
			_ = l.dir().Unlink(sums.FileName) // it may not exist
		}

		offline, closeAll := openOffline(t, l.mem, &l.rules)
		data, found := make([]byte, size), make([]block.Inspected, blocks)
		offline.ReadBlocks(data, 0, found)
		var holes [blocks]bool
		for n := range holes {
			holes[n] = offline.IsHole(int64(n)*grain, grain)
		}
		closeAll()

		l.crash(1)
		for n, got := range found {
			off, content := int64(n)*grain, data[n*grain:][:grain]
			online := inspected(t, l.Image, off)
			if online.Hash = 0; got != online || online.Condition.Readable() && !bytes.Equal(content, get(t, l.Image, off, grain)) {
				t.Fatalf("seed %d, offset %d: offline %+v, online %+v", seed, off, got, online)
			}
			if holes[n] && (got.Sum != 0 || got.Condition.Bad()) {
				t.Fatalf("seed %d, offset %d: a hole, but %+v", seed, off, got)
			}
			seen[got.Condition] = true
		}
	}
	for c := block.Good; c < block.Unreadable; c++ {
		if !seen[c] {
			t.Errorf("no block had condition %d", c)
		}
	}
}

func TestOfflineReaderSurvivesUnreadableBlocks(t *testing.T) {
	l := newSumsLab(t, extent)
	testkit.Check(t, do(l.Image, put(1, 0, fill('a', 3*grain))))
	age(t, l.Image)
	_, err := OpenOffline(l.mem, "/disk")
	want(t, err, block.ErrInUse)

	offline, closeAll := openOffline(t, vfstest.Inject(l.mem.Crash(1), func(op vfstest.Op) error {
		if op.Kind == "read" && op.Name == datafile.FileName && op.Offset <= grain && grain < op.Offset+op.Length {
			return block.ErrIO
		}
		return nil
	}), &l.rules)
	defer closeAll()
	data, found := make([]byte, 3*grain), make([]block.Inspected, 3)
	offline.ReadBlocks(data, 0, found)
	if found[0].Condition != block.Good || found[1].Condition != block.Unreadable || found[2].Condition != block.Good ||
		!bytes.Equal(data, slices.Concat(fill('a', grain), fill(0, grain), fill('a', grain))) {
		t.Errorf("got %+v", found)
	}
}
