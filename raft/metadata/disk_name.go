package metadata

import (
	"fmt"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// DiskName names a disk for people: "node:path (first 8 characters of the id)". The node is
// omitted for a disk that belongs to none.
func DiskName(d *metapb.Disk) string {
	location := d.GetPath()
	if d.GetNode() != "" {
		location = d.GetNode() + ":" + location
	}
	return fmt.Sprintf("%s (%.8s)", location, d.GetId())
}
