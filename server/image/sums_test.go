package image

import (
	"bytes"
	"encoding/binary"
	"errors"
	"hash/crc32"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
	"github.com/gabion-storage/gabion/server/vfs"
)

// selfSummed returns a block that ends in its own CRC-32C.
func selfSummed(b byte) []byte {
	p := fill(b, grain-4)
	return binary.LittleEndian.AppendUint32(p, crc32.Checksum(p, crc32.MakeTable(crc32.Castagnoli)))
}

func TestChecksumsRevealDamage(t *testing.T) {
	const at = 2 * block.DigestBlock
	flipped := blocksOf("a")
	flipped[grain-1] ^= 0x10
	for name, c := range map[string]struct{ written, found []byte }{
		"flipped bit":             {blocksOf("a"), flipped},
		"misplaced block":         {blocksOf("a"), blocksOf("n")},
		"lost write":              {blocksOf("a"), blocksOf("o")},
		"lost write with own CRC": {selfSummed('a'), selfSummed('o')},
		"zeros":                   {blocksOf("a"), blocksOf(".")},
		"hole":                    {blocksOf("a"), nil},
		"never written":           {nil, blocksOf("g")},
		"in an unwritten page":    {nil, blocksOf("g")},
	} {
		t.Run(name, func(t *testing.T) {
			l := newSumsLab(t, extent)
			if name != "in an unwritten page" {
				testkit.Check(t, do(l.Image, put(1, 0, blocksOf("n"))))
			}
			expected := uint32(0)
			if c.written != nil {
				testkit.Check(t, do(l.Image, put(2, at, c.written)))
				expected = sums.BlockSum(c.written)
			}
			age(t, l.Image)
			if c.found == nil {
				testkit.Check(t, l.source().Data.Raw.PunchHole(at, grain))
				testkit.Check(t, l.source().Data.Raw.Sync())
			} else {
				tamper(t, l.Image, at, c.found)
			}
			for range 2 { // from the cache, and from the file
				isCorrupt(t, l.Image, at, expected)
				l.crash(0)
			}
			hasCondition(t, l.Image, at, block.Corrupt)
			testkit.Check(t, do(l.Image, put(3, at, blocksOf("r"))))
			hasCondition(t, l.Image, at, block.Good)
			if n := l.disk.Integrity(); n.CorruptBlocks != 1 || n.RepairedBlocks != 1 || n.DamagedPages != 0 {
				t.Errorf("%+v", n)
			}
		})
	}
}

// isCorrupt checks that no operation passes a block off as data or as a hole.
func isCorrupt(t *testing.T, i *Image, at int64, expected uint32) {
	t.Helper()
	hasCondition(t, i, at, block.Corrupt)
	hasCondition(t, i, at+grain, block.Good)
	if b := inspected(t, i, at); !b.Expects || b.Expected != expected {
		t.Errorf("%+v does not expect %x", b, expected)
	}
	want(t, i.ReadAt(make([]byte, extent), 0), block.ErrCorrupt)
	want(t, i.Digest(1, at, block.DigestBlock, make([]uint64, 1)), block.ErrCorrupt)
	if hole, err := i.IsHole(at-grain, 3*grain); hole || err != nil {
		t.Errorf("IsHole: %v, %v", hole, err)
	}
	status, err := i.Status(nil, at-grain, 3*grain, 9)
	testkit.Check(t, err)
	if len(status) != 3 || !status[0].Hole || status[1] != (block.Status{Length: grain}) || !status[2].Hole {
		t.Errorf("status %+v", status)
	}
}

func TestDamageToHeadSumIsNotCorruption(t *testing.T) {
	for name, damage := range map[string]func(vfs.Dir, vfs.File) error{
		"flipped": func(_ vfs.Dir, f vfs.File) error { _, err := f.WriteAt([]byte{1}, index.PageSize+100); return err },
		"zeroed":  func(_ vfs.Dir, f vfs.File) error { return f.PunchHole(index.PageSize, index.PageSize) },
		"misplaced": func(_ vfs.Dir, f vfs.File) error {
			p := make([]byte, index.PageSize)
			_, err := f.ReadAt(p, 0)
			_, failed := f.WriteAt(p, index.PageSize)
			return errors.Join(err, failed)
		},
		"truncated": func(_ vfs.Dir, f vfs.File) error { return f.Truncate(index.PageSize + 10) },
		"deleted":   func(dir vfs.Dir, _ vfs.File) error { return dir.Unlink(sums.FileName) },
	} {
		t.Run(name, func(t *testing.T) {
			l := newSumsLab(t, extent)
			testkit.Check(t, do(l.Image, put(1, 0, blocksOf("a"))))
			testkit.Check(t, do(l.Image, put(2, extent, blocksOf("bc"))))
			age(t, l.Image)
			f, err := l.dir().Open(sums.FileName, 0)
			testkit.Check(t, err)
			testkit.Check(t, damage(l.dir(), f))
			l.crash(1)
			hasCondition(t, l.Image, extent, block.Uncovered)
			hasCondition(t, l.Image, 2*extent, block.Good)
			if n := l.disk.Integrity(); n.CorruptBlocks != 0 || n.DamagedPages != 1 {
				t.Errorf("%+v", n)
			}
			testkit.Check(t, verdict(l.Image, block.Vouch, extent, sums.BlockSum(blocksOf("b"))))
			age(t, l.Image)
			l.crash(0)
			hasCondition(t, l.Image, extent, block.Good)
			hasCondition(t, l.Image, extent+grain, block.Uncovered)
			if n := l.disk.Integrity(); n.DamagedPages != 0 {
				t.Errorf("the page was not rewritten: %+v", n)
			}
		})
	}
}

func TestPartialWriteKeepsABlockBad(t *testing.T) {
	l := newSumsLab(t, extent)
	testkit.Check(t, do(l.Image, put(1, 0, blocksOf("abcd"))))
	tamper(t, l.Image, grain, []byte{1})
	testkit.Check(t, verdict(l.Image, block.CondemnBlind, 3*grain, 0))
	for _, w := range []*block.IO{
		put(2, grain+512, fill(9, 512)), put(2, 0, fill(9, grain+512)), put(2, 2*grain-512, fill(9, 1024)),
		erase(block.OpTrim, false, grain, 512), put(2, 3*grain, fill(9, 512)),
	} {
		want(t, do(l.Image, w), block.ErrCorrupt)
	}
	hasCondition(t, l.Image, grain, block.Corrupt)
	hasCondition(t, l.Image, 3*grain, block.Condemned)
	isAll(t, get(t, l.Image, 0, grain), 'a')
	isAll(t, get(t, l.Image, 2*grain, grain), 'c')
}

func TestCondemnedBlockIsGoodWithItsRightContent(t *testing.T) {
	l := newSumsLab(t, extent)
	testkit.Check(t, do(l.Image, put(1, 0, blocksOf("x"))))
	testkit.Check(t, verdict(l.Image, block.Condemn, 0, sums.BlockSum(blocksOf("a"))))
	l.crash(0)
	tamper(t, l.Image, 0, blocksOf("x"))
	hasCondition(t, l.Image, 0, block.Condemned)
	tamper(t, l.Image, 0, blocksOf("a"))
	hasCondition(t, l.Image, 0, block.Good)
	testkit.Check(t, l.SetChecksums(false))
	want(t, verdict(l.Image, block.CondemnBlind, 0, 0), block.ErrPrecondition)
}

func TestWriteOverACondemnedBlockIsDurable(t *testing.T) {
	l := newSumsLab(t, extent)
	testkit.Check(t, do(l.Image, put(1, 0, blocksOf("x"))))
	testkit.Check(t, verdict(l.Image, block.CondemnBlind, 0, 0))
	testkit.Check(t, do(l.Image, put(2, 0, blocksOf("a"))))
	l.crash(0)
	hasBlocks(t, l.Image, "a")
}

func TestStaleBitsClearUnderLoadElsewhere(t *testing.T) {
	l := newSumsLab(t, extent)
	testkit.Check(t, do(l.Image, put(1, 0, blocksOf("a"))))
	testkit.Check(t, do(l.Image, put(1, 5*region, blocksOf("aa"))))
	testkit.Check(t, do(l.Image, put(1, extent, blocksOf("a"))))
	for range 2 {
		running := index.WriteOf(put(2, 5*region, blocksOf("bb")))
		testkit.Check(t, l.handle.Index.Admit(&running))
		testkit.Check(t, l.Checkpoint())
		l.handle.Index.Finish(&running)
	}
	if stale := l.stale(); len(stale) != 1 || stale[0] != (block.DirtyExtent{Regions: 3 << 5}) {
		t.Fatalf("stale: %x", stale)
	}
	tamper(t, l.Image, 0, []byte{1})
	tamper(t, l.Image, 5*region, []byte{1})
	l.crash(0)
	hasCondition(t, l.Image, 0, block.Corrupt)
	hasCondition(t, l.Image, 5*region, block.Suspect)
	hasCondition(t, l.Image, 5*region+grain, block.Plausible)
	if !l.Suspect() {
		t.Error("the image is not suspect")
	}
}

func TestSlowWriteKeepsItsStaleBit(t *testing.T) {
	l := newSumsLab(t, extent)
	running := index.WriteOf(put(1, 0, blocksOf("a")))
	testkit.Check(t, l.handle.Index.Admit(&running))
	for range 3 {
		testkit.Check(t, l.Checkpoint())
		testkit.Check(t, l.ClearDirtyBits(1, true))
	}
	if len(l.stale()) != 1 {
		t.Error("the bit was cleared under a running write")
	}
	l.handle.Index.Finish(&running)
	age(t, l.Image)
}

func TestChecksumsOnAFullDisk(t *testing.T) {
	l := newSumsLab(t, extent)
	testkit.Check(t, do(l.Image, put(1, 0, blocksOf("ab"))))
	testkit.Check(t, verdict(l.Image, block.CondemnBlind, grain, 0))
	testkit.Check(t, l.rules.Add("write head.sum * enospc"))
	want(t, do(l.Image, put(2, grain, blocksOf("h"))), block.ErrNoSpace)
	hasCondition(t, l.Image, grain, block.Condemned)
	want(t, verdict(l.Image, block.CondemnBlind, 15*extent, 0), block.ErrNoSpace)
	for e := int64(1); e < 15; e++ { // more pages than the cache has
		testkit.Check(t, do(l.Image, put(3, e*extent, blocksOf("c"))))
	}
	want(t, l.Checkpoint(), block.ErrNoSpace)
	want(t, l.Checkpoint(), block.ErrNoSpace)
	testkit.Check(t, l.Sync())
	testkit.Check(t, l.ClearDirtyBits(3, true))
	if stale := l.stale(); len(stale) != 15 {
		t.Errorf("stale: %x", stale)
	}
	hasCondition(t, l.Image, extent, block.Suspect) // its page was dropped
	l.rules.Clear()
	age(t, l.Image)
	l.crash(0)
	hasCondition(t, l.Image, grain, block.Condemned)
	for e := range block.ExtentIndex(14) {
		vouchAfterCrash(t, l.Image, e+1)
		isAll(t, get(t, l.Image, int64(e+1)*extent, grain), 'c')
	}
}

func TestFailedWriteIsNotCorruption(t *testing.T) {
	l := newSumsLab(t, extent)
	testkit.Check(t, do(l.Image, put(1, 0, blocksOf("ab"))))
	testkit.Check(t, l.rules.Add("write head.img #1 enospc short=4096"))
	want(t, do(l.Image, put(2, 0, blocksOf("cd"))), block.ErrNoSpace)
	hasCondition(t, l.Image, 0, block.Suspect)
	hasCondition(t, l.Image, grain, block.Plausible)
}

func TestSaveKeepsTheMinority(t *testing.T) {
	l := newSumsLab(t, extent)
	testkit.Check(t, do(l.Image, put(1, 0, blocksOf("abc"))))
	testkit.Check(t, verdict(l.Image, block.Save, grain, 0))
	testkit.Check(t, do(l.Image, put(2, 0, blocksOf("xyz"))))
	l.crash(0)
	saved, err := vfs.ReadFile(l.dir(), volume.MinorityFile, 1<<20)
	testkit.Check(t, err)
	if !bytes.Equal(saved, blocksOf(".b")) {
		t.Errorf("%s has %d other bytes", volume.MinorityFile, len(saved))
	}
	testkit.Check(t, l.disk.Quarantine(volA, "deleted"))
	testkit.Check(t, l.disk.Purge(volA))
}

func TestRecordDamagedWhileOpenLeavesDataUnchecked(t *testing.T) {
	i := newImage(t, openDisk(t, labFS(t)), volA, extent)
	testkit.Check(t, i.ClearDirtyBits(0, true)) // drops the records from memory
	_, err := i.indexFile(t).WriteAt([]byte{0xff}, headerSize)
	testkit.Check(t, err)
	testkit.Check(t, do(i, put(1, 0, blocksOf("a"))))
	testkit.Check(t, i.SetChecksums(true))
	hasCondition(t, i, 0, block.Unchecked)
}
