package metapb

import (
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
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
func (x *Volume) ServesAsBaseline() bool {
	b := x.GetSource().GetBaseline()
	return b != nil && !x.Source.Pending && x.CacheEpoch == 1 && (x.Source.Identical || b.Generation == 0)
}

// BaselineOf returns the baseline of a volume's snapshot, or nil if the volume does not keep it.
func (x *Volume) BaselineOf(snapshotID string) *Baseline {
	for _, b := range x.GetBaselines() {
		if b.SnapshotId == snapshotID {
			return b
		}
	}
	return nil
}

// Missed reports whether a replica has never been in sync, like that of a snapshot which was taken while
// its disk was out.
func (x *Replica) Missed() bool { return x.GetState() == Replica_OUT && x.GetIncarnation() == nil }
