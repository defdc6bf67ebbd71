package storagenode

import (
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/replica"
)

// Encoded sizes, in bytes.
const (
	maxHeartbeat = consensus.MaxCommand // the metadata service's request limit
	contentBytes = 42                   // at most, of a DiskContent without entries
	entryBytes   = 50                   // at most, of one entry
)

// usageReport tracks which image sizes the leader has, so that a heartbeat carries only changes,
// and only as many as fit. See "Usage reports" in raft/service/DESIGN.md. The zero value is ready.
type usageReport struct {
	sent    map[block.DiskID]map[block.VolumeID]int64 // the leader's usage at version
	changes []*metapb.DiskContent                     // from base to version, until the leader answers
	base    uint64                                    // acknowledged by the leader; 0: nothing
	version uint64
	more    bool // not all changes fitted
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
	if u.base == 0 {
		u.sent = map[block.DiskID]map[block.VolumeID]int64{}
	}
	u.version++
	in.Contents, in.UsageBase, in.UsageVersion = nil, u.base, u.version
	room := (maxHeartbeat - proto.Size(in) - len(disks)*contentBytes) / entryBytes
	for _, d := range disks {
		if d.ID.IsZero() {
			continue
		}
		changed := u.diff(d, room)
		room -= len(changed)
		in.Contents = append(in.Contents, &metapb.DiskContent{DiskId: d.ID.String(), Used: changed})
	}
	u.changes, u.more = in.Contents, room == 0
}

// diff returns up to limit entries in which a disk differs from sent, and records them there.
func (u *usageReport) diff(d replica.Report, limit int) map[string]int64 {
	if u.sent[d.ID] == nil {
		u.sent[d.ID] = map[block.VolumeID]int64{}
	}
	sent, changed := u.sent[d.ID], map[string]int64{}
	for id := range sent {
		if len(changed) < limit && d.Used[id] == 0 {
			changed[id.String()] = 0
			delete(sent, id)
		}
	}
	for id, bytes := range d.Used {
		if len(changed) < limit && sent[id] != bytes {
			changed[id.String()], sent[id] = bytes, bytes
		}
	}
	return changed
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
