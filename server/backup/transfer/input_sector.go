package transfer

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"encoding/json"
	"math"
)

const (
	// headSize is how much of an image's start is examined. It includes the start of the usual first
	// partition.
	headSize = 2 << 20

	smallSector = 512
	largeSector = 4096
	luks2Magic  = "LUKS\xba\xbe\x00\x02"
)

// header is what a partition table or a file system says about an image.
type header struct {
	name   string // such as "its GPT"; "" if the image has no such header
	sector uint32 // the block size that the image needs; 0 if any will do
	length int64  // the least that the whole image has; 0 if the header does not say
}

// headersOf examines an image's start. It returns the headers in the order of their authority.
// device is the logical sector size of the image's block device, or 0. size is the image's, or the
// volume's if that is unknown. Those two affect only the headers' sectors.
func headersOf(head []byte, device uint32, size int64) [3]header {
	p := make([]byte, headSize)
	copy(p, head)
	mbr := headerOfMBR(p, size)
	if device >= largeSector { // an MBR does not record its unit
		mbr.sector = 0
	}
	return [...]header{headerOfGPT(p), headerOfContent(p), mbr}
}

// mainHeader returns the header that describes the whole image. A boot sector can also look like an
// MBR, and a GPT has an MBR that need not match the disk.
func mainHeader(head []byte) header {
	headers := headersOf(head, 0, 0)
	return cmp.Or(headers[:]...)
}

// sectorsOf returns the header that decides the block size. Content without a known header gets
// small sectors, because it may contain a file system that needs them, as LVM and RAID do.
func sectorsOf(head []byte, device uint32, size int64) header {
	headers := headersOf(head, device, size)
	for _, h := range headers {
		if h.sector != 0 {
			return h
		}
	}
	switch {
	case device != 0:
		return header{name: "its device", sector: sectorFor(int64(device))}
	case cmp.Or(headers[:]...).name == "":
		return header{sector: smallSector}
	}
	return header{}
}

// sectorFor returns the block size that can address units of a size.
func sectorFor(unit int64) uint32 {
	if unit < largeSector {
		return smallSector
	}
	return largeSector
}

// bytesIn returns the length of some units, or 0 if the numbers are not those of a real header.
func bytesIn(count uint64, unit int64) int64 {
	if unit < smallSector || unit&(unit-1) != 0 || count > uint64(math.MaxInt64/unit) {
		return 0
	}
	return int64(count) * unit
}

// headerOfGPT takes the length from the place of the backup header, which is the disk's last sector.
func headerOfGPT(p []byte) header {
	for _, unit := range []int{smallSector, largeSector} {
		if has(p, unit, "EFI PART") {
			return header{"its GPT", uint32(unit), bytesIn(binary.LittleEndian.Uint64(p[unit+32:])+1, int64(unit))}
		}
	}
	return header{}
}

// headerOfContent examines an image without partitions. Linux's own formats work on sectors that
// are smaller than their units, so only small units restrict the choice.
func headerOfContent(p []byte) header {
	smallIf := func(small bool) uint32 {
		if small {
			return smallSector
		}
		return 0
	}
	le, be := binary.LittleEndian, binary.BigEndian
	boots, unit := has(p, 510, "\x55\xaa"), int64(le.Uint16(p[11:]))
	switch {
	case has(p, 0, "XFSB"):
		return header{"its XFS file system", smallIf(be.Uint16(p[102:]) < largeSector), bytesIn(be.Uint64(p[8:]), int64(be.Uint32(p[4:])))}
	case has(p, 0, "LUKS\xba\xbe\x00\x01"), has(p, 0, luks2Magic):
		return header{"its LUKS header", smallIf(p[7] == 1 || hasSmallLUKSSectors(p[4096:])), 0}
	case has(p, 1080, "\x53\xef") && le.Uint32(p[1048:]) <= 6: // the magic is short, and blocks have at most 64 KiB
		blocks, unit := uint64(le.Uint32(p[1028:])), int64(1024)<<p[1048]
		if p[1120]&0x80 != 0 { // the feature 64bit
			blocks |= uint64(le.Uint32(p[1360:])) << 32
		}
		return header{"its ext file system", smallIf(unit < largeSector), bytesIn(blocks, unit)}
	case boots && has(p, 3, "EXFAT   "):
		unit = 1 << min(p[108], 12)
		return header{"its exFAT file system", sectorFor(unit), bytesIn(le.Uint64(p[72:]), unit)}
	case boots && has(p, 3, "NTFS    "): // the count excludes the last sector, a copy of the first
		return header{"its NTFS file system", sectorFor(unit), bytesIn(le.Uint64(p[40:])+1, unit)}
	case boots && (has(p, 54, "FAT") || has(p, 82, "FAT32")):
		return header{"its FAT file system", sectorFor(unit), bytesIn(cmp.Or(uint64(le.Uint16(p[19:])), uint64(le.Uint32(p[32:]))), unit)}
	}
	return header{}
}

// hasSmallLUKSSectors reads the JSON area of a LUKS2 header.
func hasSmallLUKSSectors(area []byte) bool {
	var luks struct {
		Segments map[string]struct {
			SectorSize int `json:"sector_size"`
		}
	}
	if json.NewDecoder(bytes.NewReader(area)).Decode(&luks) != nil {
		return false
	}
	for _, s := range luks.Segments {
		if s.SectorSize < largeSector {
			return true
		}
	}
	return false
}

// headerOfMBR infers the unit that an MBR does not record, from where the partitions' data is and
// from how much of the image they cover. In doubt it assumes small sectors.
func headerOfMBR(p []byte, size int64) header {
	if !has(p, 510, "\x55\xaa") {
		return header{}
	}
	const window = 128 << 10 // btrfs leaves the first 64 KiB blank
	inHead := func(offset int64) bool { return offset+window <= headSize }
	holdsData := func(offset int64) bool {
		return inHead(offset) && len(bytes.TrimLeft(p[offset:][:window], "\x00")) > 0
	}
	var (
		found, onlyLargeData, smallData, smallBlank bool
		surelyLarge                                 bool
		end                                         int64 // of the last partition, in sectors
	)
	for at := 446; at < 510; at += 16 {
		if p[at]&0x7f != 0 { // boot code
			return header{}
		}
		if p[at+4] == 0 { // unused
			continue
		}
		start, count := int64(binary.LittleEndian.Uint32(p[at+8:])), int64(binary.LittleEndian.Uint32(p[at+12:]))
		if found = true; count != math.MaxUint32 { // a protective MBR may claim all that it can
			end = max(end, start+count)
		}
		switch {
		case holdsData(start * smallSector):
			smallData = true
		case holdsData(start * largeSector):
			onlyLargeData, surelyLarge = true, surelyLarge || start*largeSector == 1<<20 // where today's tools start
		case inHead(start * smallSector):
			smallBlank = true
		}
	}
	// To fit is not enough: small sectors that were copied to a far larger disk fit too.
	fits, fills := end*largeSector <= size, end*largeSector > size-size/8
	switch {
	case !found:
		return header{}
	case surelyLarge && !smallData:
		return header{"its MBR", largeSector, end * largeSector}
	case fits && (onlyLargeData || !smallData && (smallBlank || fills)): // no image is refused for this guess
		return header{"its MBR", largeSector, end * smallSector}
	}
	return header{"its MBR", smallSector, end * smallSector}
}
