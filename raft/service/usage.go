package service

import (
	"sync"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// usage is the space that each image takes, as heartbeats reported it to this leader. See "Usage
// reports" in DESIGN.md. The zero value is empty.
type usage struct {
	mu       sync.Mutex
	bytes    map[string]map[string]int64 // by disk id and volume id
	versions map[string]uint64           // by node
}

// apply records the contents of a heartbeat and returns the version of the node's usage after it.
func (u *usage) apply(v *metadata.View, in *metapb.ReportDisksRequest) uint64 {
	u.mu.Lock()
	defer u.mu.Unlock()
	node, base := in.GetNode(), in.GetUsageBase()
	if base != 0 && base != u.versions[node] {
		return u.versions[node]
	}
	if u.bytes == nil {
		u.bytes, u.versions = map[string]map[string]int64{}, map[string]uint64{}
	}
	for _, c := range in.GetContents() {
		d := diskOf(v, c.GetDiskId())
		if d.GetNode() != node {
			continue
		}
		used := u.bytes[d.GetId()]
		if base == 0 || used == nil {
			used = make(map[string]int64, len(c.GetUsed()))
			u.bytes[d.GetId()] = used
		}
		for volume, bytes := range c.GetUsed() {
			if bytes == 0 {
				delete(used, volume)
			} else {
				used[volume] = bytes
			}
		}
	}
	u.versions[node] = in.GetUsageVersion()
	return in.GetUsageVersion()
}

// of is the bytes that a volume's image takes on a disk.
func (u *usage) of(volume, disk string) int64 {
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.bytes[disk][volume]
}

func (u *usage) reset() {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.bytes, u.versions = nil, nil
}
