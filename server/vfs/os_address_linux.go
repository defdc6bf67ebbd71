package vfs

const (
	fiemapExtentUnwritten = 0x800
	// The flags that leave an extent's address meaningful.
	fiemapExtentPlain = fiemapExtentLast | fiemapExtentUnwritten | fiemapExtentShared
)

func (f *osFile) Addresses(dst []Address, off int64) error {
	for n := range dst {
		dst[n] = AddressZeros
	}
	start, end := uint64(off), uint64(off)+uint64(len(dst))*AddressedBlock
	var m fiemap
	for pos := start; pos < end; {
		extents, err := m.read(f, pos, end)
		if len(extents) == 0 {
			return err
		}
		for _, e := range extents {
			e.locate(dst, start)
			pos = max(pos+1, e.logical+e.length)
		}
	}
	return nil
}

// locate sets the addresses of the extent's blocks in dst, which begins at the offset start.
func (e fiemapExtent) locate(dst []Address, start uint64) {
	stop := e.logical + e.length
	end := min(stop, start+uint64(len(dst))*AddressedBlock)
	for at := max(e.logical, start) / AddressedBlock * AddressedBlock; at < end; at += AddressedBlock {
		a := &dst[(at-start)/AddressedBlock]
		switch partial := at < e.logical || at+AddressedBlock > stop; {
		case partial, e.flags&^fiemapExtentPlain != 0:
			*a = AddressUnknown
		case e.flags&fiemapExtentUnwritten != 0:
			*a = AddressZeros
		case e.flags&fiemapExtentShared == 0:
			*a = AddressPrivate
		default:
			*a = Address(e.physical + at - e.logical)
		}
	}
}
