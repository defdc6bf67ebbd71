package block

import (
	"crypto/sha256"
	"fmt"
)

// MetadataEpoch names one history of a cluster's metadata. A cluster starts in the zero epoch, and
// each quorum recovery starts another. See raft/consensus/RECOVERY.md.
type MetadataEpoch struct {
	Number uint64 `json:"number"` // orders epochs
	ID     UUID   `json:"id"`     // random; tells apart two recoveries that chose the same number
}

// IsZero reports whether the cluster was never recovered.
func (e MetadataEpoch) IsZero() bool { return e == MetadataEpoch{} }

// String returns the number and the start of the id, for messages.
func (e MetadataEpoch) String() string {
	if e.IsZero() {
		return "0"
	}
	return fmt.Sprintf("%d (%.8s)", e.Number, e.ID)
}

// InEpoch returns the id that servers present to each other on the Raft and replica ports. It
// differs between epochs, and is the cluster's own id in the zero epoch.
func (c ClusterID) InEpoch(e MetadataEpoch) ClusterID {
	if !e.IsZero() {
		sum := sha256.Sum256(append(c.UUID[:], e.ID[:]...))
		copy(c.UUID[:], sum[:])
	}
	return c
}
