package block

// Lineage is a snapshot's place in the history of its source. It is zero for any other volume.
type Lineage struct {
	Source VolumeID   `json:"source"`          // it may have been deleted
	Older  []VolumeID `json:"older,omitempty"` // the source's earlier snapshots, the latest first
}
