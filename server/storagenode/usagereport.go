package storagenode

import (
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/replica"
)

// Encoded sizes, in bytes.
const (
	maxHeartbeat = consensus.MaxCommand // the metadata service's request limit
	contentBytes = 42                   // at most, of a DiskContent without entries
	entryBytes   = 50                   // at most, of one map entry without its ImageUsage
)

// usageReport tracks which image sizes the leader has, so that a heartbeat carries only changes,
// and only as many as fit. See "Usage reports" in raft/internal/liveness/DESIGN.md. The zero value
// is ready.
type usageReport struct {
	sent    map[block.DiskID]map[block.VolumeID]usageEntry // the leader's usage at version
	changes []*metapb.DiskContent                          // from base to version, until the leader answers
	base    uint64                                         // acknowledged by the leader; 0: nothing
	version uint64
	more    bool // not all changes fitted
	room    int  // bytes left in the heartbeat being built
}

type usageEntry struct {
	used  int64
	space *replica.ImageSpace // nil: not measured

	preallocation image.Preallocation
}

// addTo adds usage to a heartbeat that is otherwise complete.
func (u *usageReport) addTo(in *metapb.ReportDisksRequest, disks []replica.Report) {
	if u.changes != nil { // unanswered: the leader may or may not have them
		in.Contents, in.UsageBase, in.UsageVersion = u.changes, u.base, u.version
		if u.base != 0 && proto.Size(in) <= maxHeartbeat {
			return
		}
		u.base = 0
	}
	if u.base == 0 || u.lostDisk(disks) {
		u.base, u.sent = 0, map[block.DiskID]map[block.VolumeID]usageEntry{}
	}
	u.version++
	in.Contents, in.UsageBase, in.UsageVersion = nil, u.base, u.version
	u.room, u.more = maxHeartbeat-proto.Size(in)-len(disks)*contentBytes, false
	for _, d := range disks {
		if !d.ID.IsZero() {
			in.Contents = append(in.Contents, u.diff(d))
		}
	}
	u.changes = in.Contents
}

// lostDisk reports whether a disk was removed since its usage was sent.
func (u *usageReport) lostDisk(disks []replica.Report) bool {
	kept := 0
	for _, d := range disks {
		if u.sent[d.ID] != nil {
			kept++
		}
	}
	return kept < len(u.sent)
}

// diff returns the entries in which a disk differs from sent, as many as fit, and records them
// there.
func (u *usageReport) diff(d replica.Report) *metapb.DiskContent {
	if u.sent[d.ID] == nil {
		u.sent[d.ID] = map[block.VolumeID]usageEntry{}
	}
	sent := u.sent[d.ID]
	c := &metapb.DiskContent{DiskId: d.ID.String(), Used: map[string]int64{}, Details: map[string]*metapb.ImageUsage{}}
	c.Preallocations = map[string]*metapb.Preallocation{}
	for id := range sent {
		if d.Used[id] == 0 && u.add(c, id, usageEntry{}) {
			delete(sent, id)
		}
	}
	for id, bytes := range d.Used {
		old, now := sent[id], usageEntry{used: bytes}
		if bytes != 0 {
			now.space, now.preallocation = d.Spaces[id], d.Preallocations[id]
		}
		if (old.used != now.used || old.preallocation != now.preallocation || !old.space.Equal(now.space)) && u.add(c, id, now) {
			sent[id] = now
		}
	}
	return c
}

// add adds an image's entry to c, unless the heartbeat is full.
func (u *usageReport) add(c *metapb.DiskContent, id block.VolumeID, usage usageEntry) bool {
	if u.more {
		return false
	}
	u.room -= entryBytes
	detail := imageSpaceTo(usage.space)
	if detail != nil {
		u.room -= entryBytes + proto.Size(detail)
	}
	p := usage.preallocation
	progress := &metapb.Preallocation{Reserved: p.Reserved, Ready: p.Ready, Blank: p.Blank}
	if progress.Reserved > 0 {
		u.room -= entryBytes + proto.Size(progress)
	}
	if u.more = u.room < 0; u.more {
		return false
	}
	c.Used[id.String()] = usage.used
	if progress.Reserved > 0 {
		c.Preallocations[id.String()] = progress
	}
	if detail != nil {
		c.Details[id.String()] = detail
	}
	return true
}

func imageSpaceTo(s *replica.ImageSpace) *metapb.ImageUsage {
	if s == nil {
		return nil
	}
	out := &metapb.ImageUsage{Exclusive: s.Exclusive, Charged: s.Charged, Logged: s.Logged, Pinned: s.Pinned, Unshared: s.Unshared}
	for _, r := range s.ExtentGroups {
		out.ExtentGroups, out.GroupCharged = append(out.ExtentGroups, uint32(r.ExtentGroup)), append(out.GroupCharged, r.Charged)
	}
	return out
}

// answered takes the version that the leader has, and reports whether the next heartbeat should
// follow at once. Any other version than the one sent restarts the report.
func (u *usageReport) answered(version uint64) (more bool) {
	u.changes, u.base = nil, 0
	if version != u.version {
		return false
	}
	u.base = version
	return u.more
}
