package storagenode

import (
	"cmp"
	"slices"

	"github.com/gabion-storage/gabion/server/block"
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
