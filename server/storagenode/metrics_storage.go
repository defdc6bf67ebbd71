package storagenode

import (
	"cmp"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/replica"
)

// maxImageSeries bounds the series of gabion_disk_volume_bytes in one scrape.
const maxImageSeries = 10_000

// imageUsage is the space that one volume takes on one disk.
type imageUsage struct {
	disk   *replica.Report
	volume block.VolumeID
	bytes  int64
}

// largestImages returns at most limit images. Ties go by id, so that scrapes have the same series.
func largestImages(disks []replica.Report, limit int) []imageUsage {
	var all []imageUsage
	for i := range disks {
		all = slices.Grow(all, len(disks[i].Used))
		for id, bytes := range disks[i].Used {
			all = append(all, imageUsage{&disks[i], id, bytes})
		}
	}
	slices.SortFunc(all, func(a, b imageUsage) int {
		return cmp.Or(cmp.Compare(b.bytes, a.bytes), a.volume.Compare(b.volume.UUID), a.disk.ID.Compare(b.disk.ID.UUID))
	})
	return all[:min(len(all), limit)]
}

// integrityMetrics includes failed disks, because damage often precedes a failure.
func integrityMetrics(m process.Scrape, disks []replica.Report) {
	for _, r := range disks {
		n, labels := r.Integrity, []string{r.ID.String(), r.Path}
		m.Counter("disk_corrupt_blocks_total", "Blocks of 4 KiB that did not match their checksum.", "disk_id", "path").Set(float64(n.CorruptBlocks), labels...)
		m.Counter("disk_repaired_blocks_total", "Bad blocks that were overwritten, or found to be right.", "disk_id", "path").Set(float64(n.RepairedBlocks), labels...)
		m.Counter("disk_damaged_checksum_pages_total", "Pages of checksum files that were damaged, other than by a crash.", "disk_id", "path").Set(float64(n.DamagedPages), labels...)
		m.Counter("disk_read_errors_total", "Reads that the device failed.", "disk_id", "path").Set(float64(n.ReadErrors), labels...)
		m.Counter("disk_checksum_cache_hits_total", "Lookups of checksum pages that the cache answered.", "disk_id", "path").Set(float64(n.CacheHits), labels...)
		m.Counter("disk_checksum_cache_misses_total", "Lookups of checksum pages that were not in the cache.", "disk_id", "path").Set(float64(n.CacheMisses), labels...)
		m.Gauge("disk_checksum_cache_bytes", "The disk's part of the server's --checksum-cache that is in use.", "disk_id", "path").Set(float64(n.CacheBytes), labels...)
	}
}

// scrubMetrics come from the metadata, so that they cover snapshots and closed volumes.
func scrubMetrics(m process.Scrape, volumes []*metapb.Volume) {
	for _, v := range volumes {
		if v.GetIntegrity().GetDamage() != nil || v.Filling() && v.GetLoad().GetPermanent() {
			m.Gauge("volume_damaged", "1 while the volume or snapshot is known to have lost or conflicting blocks; otherwise absent. Only the leader reports it.", "volume_id").Set(1, v.GetId())
		}
		if s := v.GetIntegrity().GetLast(); s != nil {
			m.Gauge("volume_last_scrub_timestamp_seconds", "When the last scrub of the volume or snapshot finished; absent before the first. Only the leader reports it.", "volume_id").Set(time.Duration(s.GetFinishedAt()).Seconds(), v.GetId())
			m.Gauge("volume_lost_blocks", "Blocks that the last scrub found on no replica. Only the leader reports it.", "volume_id").Set(float64(s.GetLost()), v.GetId())
			m.Gauge("volume_conflicting_blocks", "Blocks in which the last scrub found the replicas to disagree without a majority. Only the leader reports it.", "volume_id").Set(float64(s.GetConflicts()), v.GetId())
		}
	}
}

// volumesIfLeader returns all volumes and snapshots on the Raft leader, and none elsewhere.
func (p *controlPlane) volumesIfLeader() []*metapb.Volume {
	if !p.consensus.Stats().Leads {
		return nil
	}
	return p.machine.View().Select(metadata.Position{}, 0, func(v *metapb.Volume) bool { return v.GetDeletion() == nil })
}
