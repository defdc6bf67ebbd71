package block

// Clone describes a snapshot or clone to one replica of its source volume: the new volume gets the
// current contents of ExtentGroups.
type Clone struct {
	Volume       VolumeID     // the new volume
	Name         string       // the new volume's name
	Size         int64        // bytes, at least the source's size
	Generation   Generation   // the new volume's first; above that of every earlier attempt
	ExtentGroups []GroupIndex // the source's extent groups committed on this disk, sorted
	// Snapshot and Description go into the new volume's LayoutLabel. A disk stores a snapshot as a log
	// of its source's later changes.
	Snapshot    bool
	Description string
	// Identical means that the source's in-sync replicas have the same content, so the new volume
	// needs no dirty bits.
	Identical bool
	// Baselines is set for the snapshot of a backup. It lists that snapshot, and the others since which the
	// source must know its changes.
	Baselines []VolumeID
	// Relatives lists the volumes that may have the source's blocks, the most likely first. The link does
	// not carry it.
	Relatives []VolumeID
}

// Baseline is the point in time of a backup's snapshot, since which images record their changes. Each
// attempt at the snapshot has another.
type Baseline struct {
	Snapshot   VolumeID
	Generation Generation // as in Clone
}

// Lineage is a snapshot's place in the history of its source. It is zero for any other volume.
type Lineage struct {
	Source VolumeID   `json:"source"`          // it may have been deleted
	Older  []VolumeID `json:"older,omitempty"` // the source's earlier snapshots, the latest first
}
