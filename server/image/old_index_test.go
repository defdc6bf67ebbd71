package image

import (
	"encoding/binary"
	"errors"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
	"github.com/gabion-storage/gabion/server/internal/crc32c"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// asOldHeader turns a header's page without a stamp into that of version 1 or 2.
func asOldHeader(page []byte, version uint32) []byte {
	const checksums, secondCRC = 96, 508
	binary.LittleEndian.PutUint32(page[8:], version)
	binary.LittleEndian.PutUint32(page[headerPayload:], crc32c.Checksum(page[:headerPayload]))
	if clear(page[checksums:]); version == 2 {
		binary.LittleEndian.PutUint32(page[secondCRC:], crc32c.Checksum(page[headerPayload+4:secondCRC]))
	}
	return page
}

// oldDisk returns a disk with a closed image whose index has version 1 or 2, and whose first block
// is "a". Only version 2 has checksums.
func oldDisk(t *testing.T, version uint32) *vfstest.Mem {
	m := labFS(t)
	i := newImage(t, openDisk(t, m), volA, 2*extent)
	testkit.Check(t, errors.Join(i.SetChecksums(version == 2), do(i, put(1, 0, blocksOf("a"))), i.disk.Close()))
	f := testkit.Must(dirOf(t, m, volA).Open(index.FileName, 0))
	pages := make([]byte, headerSize)
	testkit.Must(f.ReadAt(pages, 0))
	for page := range slices.Chunk(pages, index.PageSize) {
		asOldHeader(page, version)
	}
	testkit.Must(f.WriteAt(pages, 0))
	testkit.Check(t, errors.Join(f.Sync(), f.Close()))
	return m
}

func hasVersions(t *testing.T, m *vfstest.Mem, version uint32) {
	t.Helper()
	p := testkit.Must(vfs.ReadFile(dirOf(t, m, volA), index.FileName, 1<<20))
	if a, b := binary.LittleEndian.Uint32(p[8:]), binary.LittleEndian.Uint32(p[index.PageSize+8:]); a != version || b != version {
		t.Fatalf("the header slots have the versions %d and %d, want %d", a, b, version)
	}
}

func TestAnOldIndexSurvivesAPowerCutDuringItsUpgrade(t *testing.T) {
	for version, oldBlock := range map[uint32]block.Condition{1: block.Unchecked, 2: block.Good} {
		m, cuts := oldDisk(t, version), []*vfstest.Mem(nil)
		hasVersions(t, m, version)
		i := getImage(t, openDisk(t, vfstest.Inject(m, func(vfstest.Op) error {
			for seed := range uint64(8) {
				cuts = append(cuts, m.Crash(seed))
			}
			return nil
		})), volA)
		testkit.Check(t, errors.Join(i.Seal(2, 1), i.SetChecksums(true), do(i, put(1, extent, blocksOf("b"))), i.Seal(3, 1), i.disk.Close()))
		hasVersions(t, m, 3)
		for _, after := range append(cuts, m) {
			i := getImage(t, openDisk(t, after), volA)
			testkit.Check(t, errors.Join(i.Seal(4, 1), i.SetChecksums(true), do(i, put(1, grain, blocksOf("c")))))
			hasBlocks(t, i, "ac")
			hasCondition(t, i, 0, oldBlock)
			hasCondition(t, i, grain, block.Good)
		}
	}
}

func TestChecksumsCoverOnlyTheDataWrittenSinceTheyAreOn(t *testing.T) {
	l := &sumsLab{t: t, mem: oldDisk(t, 1), config: labConfig()}
	_, err := l.dir().Stat(sums.FileName)
	want(t, err, block.ErrNotFound)
	l.crash(0)
	hasCondition(t, l.Image, 0, block.Unchecked)
	hasCondition(t, l.Image, extent, block.Good)
	testkit.Check(t, do(l.Image, put(2, grain, blocksOf("b"))))
	hasCondition(t, l.Image, grain, block.Good)
	hasBlocks(t, l.Image, "ab")
}

// An older server's seal writes a header whose extension area is zeros.
func TestOlderServerEndsCurrency(t *testing.T) {
	m := labFS(t)
	d := openDisk(t, m)
	i := newImage(t, d, volA, 16*extent)
	testkit.Check(t, i.StoreLayout(layoutOn(d, 1, 1, true)))
	testkit.Check(t, i.Seal(2, 1))
	if currentSerial(t, m) != 1 {
		t.Error("this server's seal ended the record's currency")
	}
	h := i.handle.Headers.Current()
	h.Counter, h.Generation = h.Counter+1, 3
	page := asOldHeader(h.Encode(), 1)
	clear(page[headerPayload+4:])
	_, err := i.indexFile(t).WriteAt(page, h.Offset())
	if testkit.Check(t, err); currentSerial(t, m) != 0 {
		t.Error("the record is still current")
	}
}
