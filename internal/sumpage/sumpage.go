// Package sumpage has the dimensions of a page of checksums. The disks store such pages, and the
// Raft leader accounts for their space. See server/image/CHECKSUMS.md.
package sumpage

// These sizes, in bytes, are part of the disk format.
const (
	Size = 4096       // of a page
	Span = 3584 << 10 // of the data that it covers
)

// PerExtent returns the number of pages of an extent. Extents share no page.
func PerExtent(extentSize int64) int64 { return (extentSize + Span - 1) / Span }
