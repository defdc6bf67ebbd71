package image

import "github.com/gabion-storage/gabion/server/image/internal/sums"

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

// CacheBudget is a limit on the memory for checksums, which its open disks share evenly.
type CacheBudget struct{ shared sums.Budget }

// NewCacheBudget returns a budget of so many bytes; 0 selects DefaultChecksumCache.
func NewCacheBudget(bytes int64) *CacheBudget {
	if bytes <= 0 {
		bytes = DefaultChecksumCache
	}
	b := new(CacheBudget)
	b.shared.SetLimit(bytes)
	return b
}

// ChecksumsDirty signals that the disk's checksum cache is full and mostly dirty. Requests then
// have to write pages themselves, unless the owner calls TrimChecksums.
func (d *Disk) ChecksumsDirty() <-chan struct{} { return d.cache.Dirty() }

// TrimChecksums makes room in the checksum cache. An I/O error ends the instance.
func (d *Disk) TrimChecksums() {
	if d.device.Enter() == nil {
		defer d.device.Leave()
		_ = d.cache.Trim() // on a full disk, the pages stay dirty
	}
}

// Integrity returns the disk's totals since Open.
func (d *Disk) Integrity() Integrity {
	c := d.cache.Totals()
	return Integrity{
		CorruptBlocks: c.Corrupt, RepairedBlocks: c.Repaired, DamagedPages: c.Damaged, ReadErrors: d.device.ReadErrors.Load(),
		CacheHits: c.Hits, CacheMisses: c.Misses, CacheBytes: c.Bytes,
	}
}
