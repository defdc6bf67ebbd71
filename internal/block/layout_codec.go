package block

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"math"
	"slices"
)

// Limits of an encoded Layout, in bytes.
const (
	MaxLayoutSize        = 8 << 20 // 65,536 extent groups take 388 KiB
	MaxLayoutDescription = 16 << 10
)

// The encoding; server/primary/LAYOUT.md has the table. An extent group has a fixed place in a
// chunk, and everything else of variable length follows the chunks, so an allocation changes few
// pages.
const (
	layoutMagic    = "GABIONLY"
	layoutVersion  = 2
	layoutPrefix   = 20 // magic, length, CRC, version
	layoutHead     = layoutPrefix + 76
	replicaSize    = 25
	groupsPerChunk = 64
	disksPerGroup  = 3
	chunkSize      = 4 + groupsPerChunk*disksPerGroup*2
	maxLayoutName  = 1024
	maxGroups      = MaxVolumeSize / (MinExtentSize * ExtentsPerGroup)
)

func layoutChecksum(p []byte) uint32 {
	return crc32.Checksum(p[16:], crc32.MakeTable(crc32.Castagnoli))
}

func flagBits(first, second bool) (bits byte) {
	if first {
		bits |= 1
	}
	if second {
		bits |= 2
	}
	return bits
}

// Encode returns the layout in the form in which it is stored and sent. It returns ErrTooLarge
// beyond a limit, and ErrInvalid if the layout breaks a rule at one of its fields.
func (l *Layout) Encode() ([]byte, error) {
	if len(l.Name) > maxLayoutName || len(l.Description) > MaxLayoutDescription || len(l.Replicas) >= math.MaxUint16 {
		return nil, fmt.Errorf("layout record: %w: a name of %d bytes, a description of %d bytes and %d replicas",
			ErrTooLarge, len(l.Name), len(l.Description), len(l.Replicas))
	}
	numbers := make(map[DiskID]uint16, len(l.Replicas))
	for i, m := range l.Replicas {
		numbers[m.Disk] = uint16(i + 1)
	}
	further := uint32(l.Target.Last - l.Target.First)
	if len(numbers) < len(l.Replicas) || !l.Target.Disk.IsZero() && numbers[l.Target.Disk] == 0 || further >= maxGroups || ValidateSize(l.Size) != nil {
		return nil, fmt.Errorf("layout record: %w: a replica is repeated, the target is no replica, or the size is impossible", ErrInvalid)
	}
	p, err := appendChunks(make([]byte, layoutHead), l.ExtentGroups, numbers)
	if err != nil {
		return nil, err
	}
	le, chunks := binary.LittleEndian, (len(p)-layoutHead)/chunkSize
	for _, m := range l.Replicas {
		p = append(le.AppendUint64(append(p, m.Disk.UUID[:]...), uint64(m.Admitted)), flagBits(m.In, m.Resyncing))
	}
	if p = append(append(p, l.Name...), l.Description...); len(p) > MaxLayoutSize {
		return nil, errLayoutSize
	}
	copy(p, layoutMagic)
	le.PutUint32(p[8:], uint32(len(p)))
	le.PutUint32(p[16:], 1+min(further, 1)) // only a batch needs version 2, which 0.5.0 cannot read
	copy(p[20:], l.Volume.UUID[:])
	le.PutUint64(p[36:], uint64(l.Generation))
	le.PutUint64(p[44:], l.Serial)
	le.PutUint64(p[52:], uint64(l.Version))
	le.PutUint64(p[60:], uint64(l.CacheEpoch))
	le.PutUint64(p[68:], uint64(l.Size))
	le.PutUint32(p[76:], uint32(chunks))
	le.PutUint32(p[80:], uint32(l.Target.First))
	le.PutUint16(p[84:], numbers[l.Target.Disk])
	le.PutUint16(p[86:], uint16(len(l.Replicas)))
	le.PutUint16(p[88:], uint16(len(l.Name)))
	le.PutUint16(p[90:], uint16(len(l.Description)))
	le.PutUint32(p[92:], further<<8|uint32(flagBits(l.Snapshot, l.Encrypted)))
	le.PutUint32(p[12:], layoutChecksum(p))
	return p, nil
}

var errLayoutSize = fmt.Errorf("layout record: %w: it exceeds %d bytes; use a cluster with larger extents", ErrTooLarge, MaxLayoutSize)

func appendChunks(p []byte, groups []LayoutGroup, numbers map[DiskID]uint16) ([]byte, error) {
	le := binary.LittleEndian
	for i, r := range groups {
		if i > 0 && r.Index <= groups[i-1].Index || r.Index >= maxGroups || len(r.Disks) == 0 || len(r.Disks) > disksPerGroup {
			return nil, fmt.Errorf("layout record: %w: extent group %d is out of order, or has %d disks", ErrInvalid, r.Index, len(r.Disks))
		}
		if i == 0 || r.Index/groupsPerChunk != groups[i-1].Index/groupsPerChunk {
			if len(p) > MaxLayoutSize {
				return nil, errLayoutSize
			}
			p = append(le.AppendUint32(p, uint32(r.Index/groupsPerChunk)), make([]byte, chunkSize-4)...)
		}
		entry := p[len(p)-chunkSize+4+int(r.Index%groupsPerChunk)*disksPerGroup*2:]
		for k, d := range r.Disks {
			if numbers[d] == 0 || slices.Contains(r.Disks[:k], d) {
				return nil, fmt.Errorf("layout record: %w: disk %s of extent group %d is repeated, or has no replica", ErrInvalid, d, r.Index)
			}
			le.PutUint16(entry[2*k:], numbers[d])
		}
	}
	return p, nil
}

var errLayoutMalformed = fmt.Errorf("layout record: %w: it is malformed", ErrCorrupt)

// DecodeLayout decodes the layout at the start of p, and ignores what follows it. It returns
// ErrFormat for an intact record of a newer version, and ErrCorrupt for anything else.
func DecodeLayout(p []byte) (*Layout, error) {
	le := binary.LittleEndian
	if len(p) < layoutPrefix || string(p[:8]) != layoutMagic {
		return nil, errLayoutMalformed
	}
	n := int64(le.Uint32(p[8:]))
	if n < layoutPrefix || n > int64(min(len(p), MaxLayoutSize)) || le.Uint32(p[12:]) != layoutChecksum(p[:n]) {
		return nil, fmt.Errorf("layout record: %w: its checksum does not match", ErrCorrupt)
	}
	if v := le.Uint32(p[16:]); v == 0 || v > layoutVersion {
		return nil, fmt.Errorf("layout record: %w: version %d, but this server supports %d; use a newer server", ErrFormat, v, layoutVersion)
	}
	if n < layoutHead {
		return nil, errLayoutMalformed
	}
	l := &Layout{
		Volume: VolumeID{UUID(p[20:36])}, Generation: Generation(le.Uint64(p[36:])), Serial: le.Uint64(p[44:]),
		Version: Version(le.Uint64(p[52:])), CacheEpoch: CacheEpoch(le.Uint64(p[60:])), Size: int64(le.Uint64(p[68:])),
		LayoutLabel: LayoutLabel{Snapshot: p[92]&1 != 0, Encrypted: p[92]&2 != 0},
	}
	further := GroupIndex(le.Uint32(p[92:]) >> 8)
	l.Target.First = GroupIndex(le.Uint32(p[80:]))
	l.Target.Last = l.Target.First + further
	replicas := layoutHead + int64(le.Uint32(p[76:]))*chunkSize
	name := replicas + int64(le.Uint16(p[86:]))*replicaSize
	description := name + int64(le.Uint16(p[88:]))
	if description+int64(le.Uint16(p[90:])) != n || description-name > maxLayoutName || n-description > MaxLayoutDescription ||
		further >= maxGroups || ValidateSize(l.Size) != nil {
		return nil, errLayoutMalformed
	}
	l.Name, l.Description = string(p[name:description]), string(p[description:n])
	if !l.decodeReplicas(p[replicas:name], int(le.Uint16(p[84:]))) || !l.decodeChunks(p[layoutHead:replicas]) {
		return nil, errLayoutMalformed
	}
	return l, nil
}

func (l *Layout) decodeReplicas(p []byte, target int) (ok bool) {
	seen := map[DiskID]bool{}
	for m := range slices.Chunk(p, replicaSize) {
		disk := DiskID{UUID(m[:16])}
		if seen[disk] || disk.IsZero() {
			return false
		}
		seen[disk] = true
		l.Replicas = append(l.Replicas, LayoutReplica{
			Disk: disk, Admitted: Generation(binary.LittleEndian.Uint64(m[16:])), In: m[24]&1 != 0, Resyncing: m[24]&2 != 0,
		})
	}
	if target > len(l.Replicas) || len(l.Replicas) == math.MaxUint16 {
		return false
	}
	if target > 0 {
		l.Target.Disk = l.Replicas[target-1].Disk
	}
	return true
}

func (l *Layout) decodeChunks(p []byte) (ok bool) {
	type entry = [disksPerGroup * 2]byte
	placements := map[entry][]DiskID{} // groups on the same disks share one slice
	var next uint32
	for chunk := range slices.Chunk(p, chunkSize) {
		number := binary.LittleEndian.Uint32(chunk)
		if number < next || number >= maxGroups/groupsPerChunk {
			return false
		}
		next = number + 1
		for i := range groupsPerChunk {
			e := entry(chunk[4+i*len(entry{}):])
			if e == (entry{}) {
				continue
			}
			if placements[e] == nil {
				if placements[e] = l.decodePlacement(e[:]); placements[e] == nil {
					return false
				}
			}
			l.ExtentGroups = append(l.ExtentGroups, LayoutGroup{Index: GroupIndex(number)*groupsPerChunk + GroupIndex(i), Disks: placements[e]})
		}
	}
	return true
}

// decodePlacement returns the disks of an extent group, or nil if its entry is malformed.
func (l *Layout) decodePlacement(entry []byte) (disks []DiskID) {
	for field := range slices.Chunk(entry, 2) {
		switch n := int(binary.LittleEndian.Uint16(field)); {
		case n == 0:
		case n > len(l.Replicas) || slices.Contains(disks, l.Replicas[n-1].Disk):
			return nil
		default:
			disks = append(disks, l.Replicas[n-1].Disk)
		}
	}
	return slices.Clip(disks)
}
