package web

import (
	"slices"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// shareView describes a volume that several nodes may use at once.
type shareView struct {
	NFS      bool     `json:"nfs"`                // otherwise the nodes share the block device
	Exporter string   `json:"exporter,omitempty"` // with NFS; empty until one is chosen
	Readers  []string `json:"readers,omitempty"`  // the consumers that may only read
}

// viewShare returns nil for a volume that is not shared.
func viewShare(v *metapb.Volume, attached []*metapb.Attachment) *shareView {
	out := &shareView{NFS: v.GetShare() != nil}
	if !out.NFS && !slices.ContainsFunc(attached, (*metapb.Attachment).GetShared) {
		return nil
	}
	for _, a := range attached {
		switch {
		case a.GetRevoking():
		case out.NFS && !a.GetNfsClient():
			out.Exporter = a.GetNode()
		case a.GetReadOnly():
			out.Readers = append(out.Readers, a.GetNode())
		}
	}
	return out
}
