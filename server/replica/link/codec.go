package link

import (
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

// The payloads other than data: arrays of fixed records; see DESIGN.md.

var errPayload = fmt.Errorf("link: %w: malformed payload", block.ErrCorrupt)

// putGroups encodes the indexes of extent groups, or of extents.
func putGroups[T ~uint32](groups []T) []byte {
	p := make([]byte, 0, 4*len(groups))
	for _, r := range groups {
		p = le.AppendUint32(p, uint32(r))
	}
	return p
}

func decodeGroups(p []byte) []block.GroupIndex {
	groups := make([]block.GroupIndex, len(p)/4)
	for i := range groups {
		groups[i] = block.GroupIndex(le.Uint32(p[4*i:]))
	}
	return groups
}

// putClone encodes the fields of a clone request that are not in the header. The description comes
// last, as whole words: its text, padding, and the text's length.
func putClone(c block.Clone) []byte {
	p := slices.Concat(c.Volume.UUID[:], []byte(c.Name), putGroups(c.ExtentGroups))
	for _, id := range c.Baselines {
		p = append(p, id.UUID[:]...)
	}
	if len(c.Baselines) > 0 {
		p = le.AppendUint32(p, uint32(len(c.Baselines)))
	}
	p = slices.Concat(p, []byte(c.Description), make([]byte, -len(c.Description)&3))
	return le.AppendUint32(p, uint32(len(c.Description)))
}

// decodeClone reads a request that check has accepted.
func decodeClone(r *request, p []byte) (block.Clone, error) {
	words := p[volumeSize+r.offset : len(p)-4]
	length := int64(le.Uint32(p[len(p)-4:]))
	description := int64(len(words)) - (length+3)&^3
	if description < 0 {
		return block.Clone{}, errPayload
	}
	groups, baselines := words[:description], []block.VolumeID(nil)
	if r.flags&flagBaselines != 0 {
		end := description - 4
		if end < 0 || int64(le.Uint32(words[end:])) > end/volumeSize {
			return block.Clone{}, errPayload
		}
		groups = words[:end-int64(le.Uint32(words[end:]))*volumeSize]
		for id := range slices.Chunk(words[len(groups):end], volumeSize) {
			baselines = append(baselines, decodeVolume(id))
		}
	}
	return block.Clone{
		Volume: decodeVolume(p), Name: string(p[volumeSize:][:r.offset]), Size: r.length, Generation: block.Generation(r.number),
		ExtentGroups: decodeGroups(groups), Baselines: baselines, Description: string(words[description:][:length]),
		Snapshot: r.flags&flagSnapshot != 0, Identical: r.flags&flagIdentical != 0,
	}, nil
}

func decodeVolume(p []byte) block.VolumeID { return block.VolumeID{UUID: block.UUID(p[:volumeSize])} }

const (
	sealedSize = 60 // bytes of a seal's reply before the lost extents
	stampSize  = 8  // bytes at the end of a seal and of its reply
)

// putSealed encodes a seal reply. The count of unsettled extent groups shares a word with the flags.
func putSealed(s block.Sealed) []byte {
	p := slices.Concat(s.Incarnation.Boot[:], s.Incarnation.Process[:], s.Incarnation.Instance[:])
	p = le.AppendUint64(p, uint64(s.Generation))
	p = le.AppendUint32(p, uint32(bit(s.Unflushed, 1)|bit(s.Suspect, 2)|bit(s.Layouts, 4))|uint32(len(s.Unsettled))<<8)
	return le.AppendUint64(slices.Concat(p, putGroups(s.Lost), putGroups(s.Unsettled)), uint64(s.Stamp))
}

func decodeSealed(p []byte) (s block.Sealed, err error) {
	if len(p) < sealedSize+stampSize || len(p)%4 != 0 {
		return s, errPayload
	}
	copy(s.Incarnation.Boot[:], p[0:])
	copy(s.Incarnation.Process[:], p[16:])
	copy(s.Incarnation.Instance[:], p[32:])
	s.Generation = block.Generation(le.Uint64(p[48:]))
	flags := le.Uint32(p[56:])
	s.Unflushed, s.Suspect, s.Layouts = flags&1 != 0, flags&2 != 0, flags&4 != 0
	p, s.Stamp = splitStamp(p[sealedSize:])
	lost := len(p) - 4*int(flags>>8)
	if lost < 0 {
		return s, errPayload
	}
	if lost < len(p) {
		s.Unsettled = decodeGroups(p[lost:])
	}
	for p = p[:lost]; len(p) > 0; p = p[4:] {
		s.Lost = append(s.Lost, block.ExtentIndex(le.Uint32(p)))
	}
	return s, nil
}

// splitStamp separates the stamp at the end of p.
func splitStamp(p []byte) (rest []byte, s block.Stamp) {
	n := len(p) - stampSize
	return p[:n], block.Stamp(le.Uint64(p[n:]))
}

func putDirtyExtents(dirty []block.DirtyExtent) []byte {
	p := make([]byte, 0, dirtyExtentSize*len(dirty))
	for _, m := range dirty {
		p = le.AppendUint32(p, uint32(m.Extent))
		p = le.AppendUint64(p, m.Regions)
	}
	return p
}

func decodeDirtyExtents(p []byte) ([]block.DirtyExtent, error) {
	if len(p)%dirtyExtentSize != 0 {
		return nil, errPayload
	}
	dirty := make([]block.DirtyExtent, len(p)/dirtyExtentSize)
	for i := range dirty {
		dirty[i] = block.DirtyExtent{Extent: block.ExtentIndex(le.Uint32(p[dirtyExtentSize*i:])), Regions: le.Uint64(p[dirtyExtentSize*i+4:])}
	}
	return dirty, nil
}

func putSums(sums []uint64) []byte {
	p := make([]byte, 0, 8*len(sums))
	for _, s := range sums {
		p = le.AppendUint64(p, s)
	}
	return p
}

func decodeSums(p []byte, sums []uint64) error {
	if len(p) != 8*len(sums) {
		return errPayload
	}
	for i := range sums {
		sums[i] = le.Uint64(p[8*i:])
	}
	return nil
}

const (
	statusHole = 1 << iota
	statusZero
)

func putStatus(list []block.Status) []byte {
	p := make([]byte, 0, statusSize*len(list))
	for _, s := range list {
		p = le.AppendUint64(p, uint64(s.Length))
		p = le.AppendUint64(p, bit(s.Hole, statusHole)|bit(s.Zero, statusZero))
	}
	return p
}

func decodeStatus(p []byte, dst []block.Status) ([]block.Status, error) {
	if len(p)%statusSize != 0 {
		return dst, errPayload
	}
	for ; len(p) > 0; p = p[statusSize:] {
		length, kind := int64(le.Uint64(p)), le.Uint64(p[8:])
		if length <= 0 || length > block.MaxVolumeSize {
			return dst, errPayload
		}
		dst = append(dst, block.Status{Length: length, Hole: kind&statusHole != 0, Zero: kind&statusZero != 0})
	}
	return dst, nil
}

func bit(b bool, mask uint64) uint64 {
	if b {
		return mask
	}
	return 0
}
