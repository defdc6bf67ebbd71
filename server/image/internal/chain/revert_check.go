package chain

import "github.com/gabion-storage/gabion/server/vfs"

// KnownBad returns the pieces that are lost, were saved as bad, or lie beyond the end of a truncated
// or missing log. It reads no data. Call it during the pieces' View.
func KnownBad(list []Piece) (bad Ranges) {
	sizes := map[*Layer]int64{}
	for _, p := range list {
		if _, known := sizes[p.layer]; p.Kind == Stored && !known {
			sizes[p.layer] = p.layer.log.fileSize()
		}
		if p.Found().Condition.Bad() || p.Kind == Stored && p.slot+BlockSize > sizes[p.layer] {
			bad.Add(p.Range)
		}
	}
	return bad
}

// fileSize returns 0 if the file is inaccessible. A read then finds out why.
func (g *log) fileSize() (size int64) {
	_ = g.use(func(f vfs.File) error {
		info, err := f.Stat()
		size = info.Size
		return err
	})
	return size
}
