package image

// DefaultChecksumCache is the default memory for checksums, in bytes. It covers 50 GiB of data.
const DefaultChecksumCache = 64 << 20

// MinChecksumCache is the smallest limit that a server accepts, in bytes.
const MinChecksumCache = 256 << 10

// Integrity holds a disk's totals about checksums. Only CacheBytes can fall.
type Integrity struct {
	CorruptBlocks  uint64 // blocks that did not match their checksum
	RepairedBlocks uint64 // bad blocks that were overwritten or found to be right
	DamagedPages   uint64 // pages of checksum files that were damaged, other than by a crash
	ReadErrors     uint64 // reads that the device failed
	CacheHits      uint64 // lookups of checksum pages
	CacheMisses    uint64
	CacheBytes     uint64 // the present size of the disk's part of the cache
}

// Add returns the sum of the totals. CacheBytes is that of later.
func (n Integrity) Add(later Integrity) Integrity {
	later.CorruptBlocks += n.CorruptBlocks
	later.RepairedBlocks += n.RepairedBlocks
	later.DamagedPages += n.DamagedPages
	later.ReadErrors += n.ReadErrors
	later.CacheHits += n.CacheHits
	later.CacheMisses += n.CacheMisses
	return later
}
