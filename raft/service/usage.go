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
	images   map[string]map[string]imageSpace // by disk id and volume id
	versions map[string]uint64                // by node
}

type imageSpace struct {
	used   int64              // shared blocks included
	detail *metapb.ImageUsage // nil: not measured
}

// apply records the contents of a heartbeat and returns the version of the node's usage after it.
func (u *usage) apply(v *metadata.View, in *metapb.ReportDisksRequest) uint64 {
	u.mu.Lock()
	defer u.mu.Unlock()
	node, base := in.GetNode(), in.GetUsageBase()
	if base != 0 && base != u.versions[node] {
		return u.versions[node]
	}
	if u.images == nil {
		u.images, u.versions = map[string]map[string]imageSpace{}, map[string]uint64{}
	}
	for _, c := range in.GetContents() {
		d := diskOf(v, c.GetDiskId())
		if d.GetNode() != node {
			continue
		}
		used := u.images[d.GetId()]
		if base == 0 || used == nil {
			used = make(map[string]imageSpace, len(c.GetUsed()))
			u.images[d.GetId()] = used
		}
		for volume, bytes := range c.GetUsed() {
			if bytes == 0 {
				delete(used, volume)
			} else {
				used[volume] = imageSpace{used: bytes, detail: wellFormed(c.GetDetails()[volume])}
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
	return u.images[disk][volume].used
}

// known reports whether a disk's node has reported its usage to this leader.
func (u *usage) known(disk string) bool {
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.images[disk] != nil
}

// detail returns the space of a volume's image on a disk with sharing taken into account, or nil if
// its node has not measured it. The caller must not change it.
func (u *usage) detail(volume, disk string) *metapb.ImageUsage {
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.images[disk][volume].detail
}

// wellFormed returns d, or nil if it breaks a rule that readers rely on.
func wellFormed(d *metapb.ImageUsage) *metapb.ImageUsage {
	if d.GetExclusive() < 0 || d.GetCharged() < d.GetExclusive() || len(d.GetRuns()) != len(d.GetRunCharged()) {
		return nil
	}
	for i, run := range d.GetRuns() {
		if d.GetRunCharged()[i] < 0 || i > 0 && run <= d.GetRuns()[i-1] {
			return nil
		}
	}
	return d
}

func (u *usage) reset() {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.images, u.versions = nil, nil
}
