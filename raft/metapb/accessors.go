package metapb

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
)

// ChangedRanges returns the ranges of a map in the API's form.
func ChangedRanges(m *block.ChangeMap) (list []*ChangedRange) {
	for r := range m.Ranges() {
		list = append(list, &ChangedRange{Offset: r.Offset, Length: r.Length, Zero: r.Change == block.ChangedToZero, Assumed: r.Change == block.AssumeChanged})
	}
	return list
}

// Change returns what is known of the range's blocks.
func (r *ChangedRange) Change() block.Change {
	switch {
	case r.GetAssumed():
		return block.AssumeChanged
	case r.GetZero():
		return block.ChangedToZero
	}
	return block.Changed
}

// Epoch returns the epoch that a server has reported.
func (x *GetEpochResponse) Epoch() block.MetadataEpoch {
	e := block.MetadataEpoch{Number: x.GetNumber()}
	copy(e.ID[:], x.GetId())
	return e
}

// Succeeded reports whether every consumer is known to have written out its cache.
func (x *Flush) Succeeded() bool { return x != nil && x.Problem == "" }

// Members returns the number of snapshots in a group, which is below its size if it is partial.
func (x *SnapshotGroup) Members() int { return int(x.GetSize()) - len(x.GetOmitted()) }

// Impaired reports whether the disk makes too little progress to be preferred for anything.
func (d *Disk) Impaired() bool { return d.GetImpairment() != Disk_IMPAIRMENT_UNSPECIFIED }

// Stalled reports whether the disk completes no writes for a primary on another node.
func (d *Disk) Stalled() bool {
	return d.GetImpairment() == Disk_HUNG || d.GetImpairment() == Disk_UNREACHABLE
}

// Client returns the client with an id, or nil.
func (x *Share) Client(id string) *ShareClient {
	for _, c := range x.GetClients() {
		if c.Id == id {
			return c
		}
	}
	return nil
}

// Is reports whether an NFS owner belongs to this client.
func (x *ShareClient) Is(owner string) bool { return strings.HasSuffix(owner, x.Id) }

// OnePerNode returns a volume's attachments without that of its exporter, whose node is also listed
// as an NFS client.
func OnePerNode(list []*Attachment) []*Attachment {
	if !slices.ContainsFunc(list, (*Attachment).GetNfsClient) {
		return list
	}
	return slices.DeleteFunc(slices.Clone(list), func(a *Attachment) bool { return !a.NfsClient })
}

// ServesAsBaseline reports whether the change records can stand in for a backup's snapshot. Each record
// starts from its own replica's content, so all replicas must have had the content that was backed up.
func (v *Volume) ServesAsBaseline() bool {
	b := v.GetSource().GetBaseline()
	return b != nil && !v.Source.Pending && v.CacheEpoch == 1 && (v.Source.Identical || b.Generation == 0)
}

// BaselineOf returns the baseline of a volume's snapshot, or nil if the volume does not keep it.
func (v *Volume) BaselineOf(snapshotID string) *Baseline {
	for _, b := range v.GetBaselines() {
		if b.SnapshotId == snapshotID {
			return b
		}
	}
	return nil
}

// Missed reports whether a replica has never been in sync, like that of a snapshot which was taken while
// its disk was out.
func (x *Replica) Missed() bool { return x.GetState() == Replica_OUT && x.GetIncarnation() == nil }

// Text returns NAMESPACE/NAME, or "" for no claim.
func (c *Claim) Text() string {
	if c == nil {
		return ""
	}
	return c.GetNamespace() + "/" + c.GetName()
}

// Namespace returns the namespace of the volume's claim, or else of the claim that it has lost.
func (v *Volume) Namespace() string {
	return cmp.Or(v.GetClaim(), v.GetClaimState().GetFormer()).GetNamespace()
}

// Displaces reports whether the replicas of a volume with a policy should leave the node. The
// replicas of a node that is gone are rebuilt instead.
func (d *Departure) Displaces(p *Policy) bool {
	return d.GetStage() == Departure_LEAVING || d.GetStage() == Departure_STOPPING && !d.GetReturns() && p.GetReplicas() == 1
}

// LastNode returns the node that has the disk or, if none has, the one that had it last.
func (d *Disk) LastNode() string { return cmp.Or(d.GetNode(), d.GetLocation().GetNode()) }

// Place returns the device of a disk that Gabion formatted, and the directory of any other.
func (d *Disk) Place() string {
	if d.GetLocation().GetManaged() {
		return cmp.Or(d.GetLocation().GetDevice(), d.GetPath())
	}
	return d.GetPath()
}

// IsAt reports whether a path on LastNode is the disk's directory, or a name of its device.
func (d *Disk) IsAt(path string) bool {
	return path != "" && (path == d.GetPath() || path == d.GetLocation().GetDevice() || path == d.GetLocation().GetAlias())
}

// TookPlaceOf reports whether the disk is on the node of another, at its directory or device.
func (d *Disk) TookPlaceOf(old *Disk) bool {
	return old.LastNode() == d.GetNode() && (old.IsAt(d.Place()) || old.IsAt(d.GetLocation().GetAlias()))
}

// MaxDamagedRanges limits Scrub.Damaged.
const MaxDamagedRanges = 32

// WantsChecksums reports whether the policy asks for checksums, which an unset field does.
func (x *Policy) WantsChecksums() bool { return x == nil || x.Checksums == nil || *x.Checksums }

// FoundDamage reports whether a scrub found lost or conflicting blocks.
func (x *Scrub) FoundDamage() bool { return x.GetLost() > 0 || x.GetConflicts() > 0 }

// RisesTo reports whether a server process's total shows corruption that is not recorded yet. Every
// process starts at zero.
func (x *Corruption) RisesTo(process string, total uint64) bool {
	return total > x.GetTotal() || total > 0 && process != x.GetProcess()
}

// IncidentsAfter counts the incidents after a time, in Unix nanoseconds.
func (x *Corruption) IncidentsAfter(after int64) (n int) {
	for _, at := range x.GetIncidents() {
		if at > after {
			n++
		}
	}
	return n
}

// maxText bounds free text that a server reports, in bytes.
const maxText = 1024

// TruncateText shortens free text to a length that the metadata service accepts, and drops invalid
// UTF-8.
func TruncateText(s string) string { return text.Truncate(s, maxText) }

// IDTexts returns volume ids in the form that messages carry.
func IDTexts(ids []block.VolumeID) (texts []string) {
	for _, id := range ids {
		texts = append(texts, id.String())
	}
	return texts
}

// FencedCommand converts a primary's request to the command that the Raft log stores. It drops
// MarkOut.Least, which only the leader may set.
func (x *ProposeRequest) FencedCommand() (*FencedCommand, error) {
	f := &FencedCommand{Fence: x.GetFence()}
	from, to := x.ProtoReflect(), f.ProtoReflect()
	field := from.WhichOneof(from.Descriptor().Oneofs().ByName("command"))
	if field == nil {
		return nil, fmt.Errorf("%w: the request has no command, or one that this server does not support", block.ErrInvalid)
	}
	// Both messages give each command the same name.
	command := to.Mutable(to.Descriptor().Fields().ByName(field.Name())).Message()
	proto.Merge(command.Interface(), from.Get(field).Message().Interface())
	if markOut := f.GetMarkOut(); markOut != nil {
		f.Kind = &FencedCommand_MarkOut{MarkOut: &MarkOut{DiskId: markOut.DiskId, Restarted: markOut.Restarted, Full: markOut.Full}}
	}
	return f, nil
}
