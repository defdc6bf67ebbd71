package link

import (
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
)

// The payloads other than data: arrays of fixed records; see DESIGN.md.

var errPayload = fmt.Errorf("link: %w: malformed payload", block.ErrCorrupt)

// encode encodes a record of fixed size, or a slice of them. The fields follow each other in their
// order, without padding, so the types that pass through here are part of the protocol.
func encode(records any) []byte {
	p, err := binary.Append(nil, le, records)
	if err != nil {
		panic(err) // the type has no fixed size
	}
	return p
}

// decode undoes encode, for a pointer or a slice that p must fill exactly.
func decode(p []byte, records any) error {
	if n, err := binary.Decode(p, le, records); err != nil || n != len(p) {
		return errPayload
	}
	return nil
}

// listOf decodes a payload that is known to consist of whole records.
func listOf[T any](p []byte) []T {
	list := make([]T, len(p)/binary.Size(new(T)))
	_ = decode(p, list)
	return list
}

func decodeGroups(p []byte) []block.GroupIndex { return listOf[block.GroupIndex](p) }

// putClone encodes the fields of a clone request that are not in the header. The description comes
// last, as whole words: its text, padding, and the text's length.
func putClone(c block.Clone) []byte {
	p := slices.Concat(c.Volume.UUID[:], []byte(c.Name), encode(c.ExtentGroups), encode(c.Baselines))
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
		baselines = listOf[block.VolumeID](words[len(groups):end])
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
	p := le.AppendUint64(encode(s.Incarnation), uint64(s.Generation))
	p = le.AppendUint32(p, uint32(bit(s.Unflushed, 1)|bit(s.Suspect, 2)|bit(s.Layouts, 4))|uint32(len(s.Unsettled))<<8)
	return le.AppendUint64(slices.Concat(p, encode(s.Lost), encode(s.Unsettled)), uint64(s.Stamp))
}

func decodeSealed(p []byte) (s block.Sealed, err error) {
	if len(p) < sealedSize+stampSize || len(p)%4 != 0 {
		return s, errPayload
	}
	s.Incarnation = block.Incarnation{Boot: block.UUID(p), Process: block.UUID(p[16:]), Instance: block.UUID(p[32:])}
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
	if lost > 0 {
		s.Lost = listOf[block.ExtentIndex](p[:lost])
	}
	return s, nil
}

// splitStamp separates the stamp at the end of p.
func splitStamp(p []byte) (rest []byte, s block.Stamp) {
	n := len(p) - stampSize
	return p[:n], block.Stamp(le.Uint64(p[n:]))
}

func decodeDirtyExtents(p []byte) ([]block.DirtyExtent, error) {
	if len(p)%dirtyExtentSize != 0 {
		return nil, errPayload
	}
	return listOf[block.DirtyExtent](p), nil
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
