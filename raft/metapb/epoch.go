package metapb

import "github.com/gabion-storage/gabion/server/block"

// Epoch returns the epoch that a server has reported.
func (x *GetEpochResponse) Epoch() block.MetadataEpoch {
	e := block.MetadataEpoch{Number: x.GetNumber()}
	copy(e.ID[:], x.GetId())
	return e
}
