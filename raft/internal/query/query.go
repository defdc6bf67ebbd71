// Package query answers the questions about the replicated state that the metadata service, the
// leader's loops and the diagnosis share. It is pure.
package query

import (
	"fmt"
	"iter"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

// Replica names a volume's present or future replica on a disk.
type Replica struct {
	Volume block.VolumeID
	Disk   string
}

// Disk returns the disk with an id in text form, or nil.
func Disk(v *metadata.View, id string) *metapb.Disk { return v.Disk(DiskID(id)) }

// ID parses a volume's id from the replicated state, which holds only valid ones.
func ID(text string) block.VolumeID {
	id, _ := block.ParseUUID(text)
	return block.VolumeID{UUID: id}
}

// DiskID is like ID, for a disk. An invalid text yields the zero id, which no disk has.
func DiskID(text string) block.DiskID { return block.DiskID(ID(text)) }

// Volume resolves a user's reference, which does not reach a deleted volume.
func Volume(v *metadata.View, ref *metapb.VolumeRef) (*metapb.Volume, block.VolumeID, error) {
	vol, id, err := VolumeOrDeleted(v, ref)
	if d := vol.GetDeletion(); d != nil {
		return nil, id, fmt.Errorf("%w: volume %q was deleted: bring it back with `gabion volume undelete %s`, or remove its data with `gabion volume purge %[3]s`",
			block.ErrNotFound, d.GetName(), id)
	}
	return vol, id, err
}

// VolumeOrDeleted resolves a reference to any volume that is not purged.
func VolumeOrDeleted(v *metadata.View, ref *metapb.VolumeRef) (*metapb.Volume, block.VolumeID, error) {
	switch {
	case (ref.GetId() == "") == (ref.GetName() == ""):
		return nil, block.VolumeID{}, fmt.Errorf("%w: specify either the volume's id or its name", block.ErrInvalid)
	case ref.GetId() != "":
		return VolumeByID(v, ref.GetId())
	}
	vol := v.VolumeByName(ref.GetName())
	if vol == nil {
		return nil, block.VolumeID{}, fmt.Errorf("%w: there is no volume %q", block.ErrNotFound, ref.GetName())
	}
	return vol, ID(vol.GetId()), nil
}

// VolumeByID resolves an id. For a deleted volume, the error has the detail "tombstone".
func VolumeByID(v *metadata.View, text string) (*metapb.Volume, block.VolumeID, error) {
	id, err := metapb.ParseVolumeID("volume id", text)
	if err != nil {
		return nil, id, err
	}
	if vol := v.Volume(id); vol != nil {
		return vol, id, nil
	}
	if at, ok := v.Tombstone(id); ok {
		return nil, id, metapb.WithDetail(fmt.Errorf("%w: volume %s was deleted at index %d", block.ErrNotFound, id, at), "tombstone", id.String())
	}
	return nil, id, fmt.Errorf("%w: there is no volume %s", block.ErrNotFound, id)
}

// NodesWithDisks returns the nodes that can serve at all: a server without disks takes part in the
// metadata service only.
func NodesWithDisks(v *metadata.View) map[string]bool {
	equipped := map[string]bool{}
	for _, d := range v.Disks() {
		equipped[d.GetNode()] = true
	}
	return equipped
}

// OutOfSync counts the out-of-sync replicas of live volumes, by node.
func OutOfSync(v *metadata.View) map[string]int64 {
	replicas := map[string]int64{}
	for vol := range v.Degraded() {
		for _, m := range v.Replicas(ID(vol.GetId())) {
			if m.GetState() == metapb.Replica_OUT && Live(v, vol) {
				replicas[Disk(v, m.GetDiskId()).GetNode()]++
			}
		}
	}
	return replicas
}

// InSyncDisks yields each extent group of a volume with the disks of its reachable in-sync replicas.
func InSyncDisks(v *metadata.View, id block.VolumeID, reachable func(disk string) bool) iter.Seq2[uint32, []string] {
	counts := map[string]bool{} // each disk is asked once, however many groups there are
	for _, m := range v.ReplicaRecords(id) {
		counts[m.GetDiskId()] = m.GetState() == metapb.Replica_IN && !m.GetRolledBack() && reachable(m.GetDiskId())
	}
	return func(yield func(uint32, []string) bool) {
		for group := range v.ExtentGroups(id) {
			if !yield(group.GetIndex(), slices.DeleteFunc(group.GetDisks(), func(d string) bool { return !counts[d] })) {
				return
			}
		}
	}
}

// IsPaused reports whether a move waits for `gabion rebalance resume`.
func IsPaused(v *metadata.View, reason metapb.Move_Reason, urgent bool) bool {
	return v.Rebalance().GetPaused() && reason != metapb.Move_REBUILD && !urgent
}

// TrueFirst orders true before false.
func TrueFirst(a, b bool) int {
	switch {
	case a == b:
		return 0
	case a:
		return -1
	}
	return 1
}

// LocalConsumer returns the attachment whose node should have a replica of a volume and serve it.
// It is nil without the policy `locality: consumer`, and unless there is exactly one consumer.
func LocalConsumer(v *metapb.Volume, attachments []*metapb.Attachment) *metapb.Attachment {
	if v.Wanted().GetLocality() != metapb.Policy_CONSUMER || v.GetSnapshot() || len(attachments) != 1 ||
		attachments[0].GetShared() || attachments[0].GetRevoking() {
		return nil
	}
	return attachments[0]
}

// MaxDisksPerVolume bounds the disks of a volume. From then on, placement uses only these disks.
const MaxDisksPerVolume = 4096

// PlacementRequest builds a placement request for disks that each have room for the given bytes.
func PlacementRequest(v *metadata.View, id block.VolumeID, bytes int64) placement.Request {
	grant := v.Grant(id)
	return placement.Request{
		Volume: id, Policy: v.Volume(id).Wanted(), ExtentSize: bytes, Near: grant.GetNode(), Rack: v.RackOf(id),
		Replicas: v.ReplicaRecords(id), Generation: grant.GetGeneration(),
	}
}

// WithinDiskLimit is c without the disks that a volume with these replicas may not spread to.
func WithinDiskLimit(c placement.Cluster, replicas []*metapb.Replica) placement.Cluster {
	if len(replicas) < MaxDisksPerVolume {
		return c
	}
	isReplica := make(map[string]bool, len(replicas))
	for _, m := range replicas {
		isReplica[m.GetDiskId()] = true
	}
	c.Disks = slices.DeleteFunc(slices.Clone(c.Disks), func(d *metapb.Disk) bool { return !isReplica[d.GetId()] })
	return c
}

// CanReplace reports whether a disk with room for a whole extent group could replace one of the
// group's drained or lost disks. It tells whether a drain or a rebuild could start, before the
// planner has a reason to try.
func CanReplace(c placement.Cluster, v *metadata.View, id block.VolumeID, group *metapb.ExtentGroup) bool {
	whole := v.Cluster().GetExtentSize() * block.ExtentsPerGroup
	left := v.Volume(id).GetWantedSize() - int64(group.GetIndex())*whole // the last one may be short
	q := PlacementRequest(v, id, min(whole, left))
	q.FileSize = FileSizeFor(v, group.GetIndex(), v.Volume(id).GetWantedSize())
	return WithinDiskLimit(c, q.Replicas).CanReplace(q, group)
}

// CheckDrain refuses a drain that could never finish: a live volume on these disks has more
// replicas than nodes with disks of its type would remain, or needs a larger file than those can
// hold. It ignores free space and node liveness, which can change.
func CheckDrain(v *metadata.View, disks []string) error {
	leaves := func(d *metapb.Disk) bool { return slices.Contains(disks, d.GetId()) }
	nodes, remaining := v.Nodes(), slices.DeleteFunc(v.Disks(), leaves)
	type demand struct {
		replicas       uint32
		rack, diskType string
		size           int64
	}
	met := map[demand]bool{} // the status asks too, and most volumes are alike
	for disk, content := range v.Contents(func(d *metapb.Disk) bool { return leaves(d) && !d.GetDrained() }) {
		for _, id := range OnlyLive(v, content.Volumes) {
			vol, rack, where := v.Volume(id), "", ""
			if vol.Wanted().GetAccess() == metapb.Policy_SAME_RACK {
				rack = v.RackOf(id)
				where = fmt.Sprintf(" in rack %q", rack)
			}
			size := FileSizeFor(v, lastGroupOn(v, id, disk).GetIndex(), vol.GetWantedSize())
			needs := demand{vol.Wanted().GetReplicas(), rack, vol.Wanted().GetDiskType(), size}
			if met[needs] {
				continue
			}
			met[needs] = true
			left := placement.Cluster{Nodes: nodes, Disks: remaining}
			if diskType := vol.Wanted().GetDiskType(); diskType != "" {
				left.Disks = slices.DeleteFunc(slices.Clone(remaining), func(d *metapb.Disk) bool { return !placement.OfType(d, vol.Wanted()) })
				where = fmt.Sprintf(" of type %q%s", diskType, where)
			}
			if n := left.Equipped(rack); n < int(vol.Wanted().GetReplicas()) {
				return fmt.Errorf("%w: volume %q needs %s with a usable disk%s (one per replica), but this drain would leave %d: add a node with a disk%s first",
					block.ErrPrecondition, vol.GetName(), text.Count(vol.Wanted().GetReplicas(), "node"), where, n, where)
			}
			if left.CheckFileSize(vol.Wanted(), rack, size) != nil {
				return fmt.Errorf("%w: volume %q needs a file of %s, and too few of the remaining disks%s have a file system that can hold one: add a disk with XFS first",
					block.ErrPrecondition, vol.GetName(), block.FormatSize(size), where)
			}
		}
	}
	return nil
}

// FileSizeFor is how long an image file must be to hold an extent group of a volume of size bytes.
func FileSizeFor(v *metadata.View, group uint32, size int64) int64 {
	return min((int64(group)+1)*v.Geometry().GroupSize(), size)
}

// RequiredRack is the rack that all replicas of a volume must be in; empty: any.
func RequiredRack(vol *metapb.Volume) string {
	if vol.GetPolicy().GetAccess() == metapb.Policy_SAME_RACK {
		return vol.GetRack()
	}
	return ""
}

// CheckFileSize refuses a volume whose wanted size is beyond the largest file of the disks.
func CheckFileSize(v *metadata.View, vol *metapb.Volume) error {
	return placement.Cluster{Nodes: v.Nodes(), Disks: v.Disks()}.CheckFileSize(vol.Wanted(), RequiredRack(vol), vol.GetWantedSize())
}

// CheckLastExtentGroup refuses growth to size bytes if the volume's last extent group, which grows where it is,
// would pass the largest file of one of its disks.
func CheckLastExtentGroup(v *metadata.View, id block.VolumeID, size int64) error {
	now := v.Volume(id).GetSize()
	if size <= now {
		return nil
	}
	group := v.ExtentGroup(id, v.Geometry().ExtentGroup(now-1))
	return checkDisks(v, group.GetDisks(), FileSizeFor(v, group.GetIndex(), size))
}

// CheckSourceDisks refuses a snapshot or clone of size bytes that a disk of its source cannot hold:
// each in-sync replica creates the new image file at its full size.
func CheckSourceDisks(v *metadata.View, source block.VolumeID, size int64) error {
	var disks []string
	for _, m := range v.Replicas(source) {
		if m.GetState() == metapb.Replica_IN {
			disks = append(disks, m.GetDiskId())
		}
	}
	return checkDisks(v, disks, size)
}

func checkDisks(v *metadata.View, disks []string, size int64) error {
	for _, id := range disks {
		d := Disk(v, id)
		if limit := placement.MaxFileSize(d); size > limit {
			return fmt.Errorf("%w: it needs a file of %s on disk %s, whose file system limits files to %s (%d bytes): "+
				"add a disk with XFS if none is spare, and move the data with `gabion disk drain %s`",
				block.ErrTooLarge, block.FormatSize(size), metadata.DiskName(d), block.FormatSize(limit), limit, id)
		}
	}
	return nil
}

// lastGroupOn is the highest extent group of a volume on a disk, which needs the largest file; nil: none.
func lastGroupOn(v *metadata.View, id block.VolumeID, disk string) (last *metapb.ExtentGroup) {
	for group := range v.ExtentGroups(id) {
		if slices.Contains(group.GetDisks(), disk) {
			last = group
		}
	}
	return last
}

// DiskArgument names a disk in a suggested command: as NODE:DEVICE if Gabion formatted it and no
// other listed disk answers to that, and otherwise by its id.
func DiskArgument(v *metadata.View, d *metapb.Disk) string {
	rival := func(o *metapb.Disk) bool {
		return o.GetId() != d.GetId() && o.LastNode() == d.LastNode() && o.IsAt(d.Place()) &&
			(!o.GetRemoved() || o.GetSwapping() || v.Holds(o.GetId()))
	}
	if !d.GetLocation().GetManaged() || slices.ContainsFunc(v.Disks(), rival) {
		return d.GetId()
	}
	return text.ShellWord(d.LastNode() + ":" + d.Place())
}

// AwaitsSuccessor reports whether a disk has left its bay for a new one, in a node that still exists.
func AwaitsSuccessor(v *metadata.View, d *metapb.Disk) bool {
	return d.GetSwapping() && v.Node(d.LastNode()) != nil
}

// LacksDisk reports whether a disk that a volume uses, or could use, has failed or is being swapped.
func LacksDisk(v *metadata.View, id block.VolumeID) bool {
	failed := func(d *metapb.Disk) bool { return d.GetState() == metapb.Disk_FAILED }
	return slices.ContainsFunc(v.Replicas(id), func(m *metapb.Replica) bool { return failed(Disk(v, m.GetDiskId())) }) ||
		slices.ContainsFunc(v.Disks(), func(d *metapb.Disk) bool { return failed(d) && d.GetNode() != "" || AwaitsSuccessor(v, d) })
}
