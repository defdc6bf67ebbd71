package sim

import (
	"cmp"
	"fmt"
	"iter"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/storagenode/adapt"
)

// The simulator converts between metadata and primary types with server/storagenode/adapt, as a server does, but
// without gRPC. The state machine has validated every id, so an invalid one is a bug.

func mustUUID(s string) block.UUID {
	u, err := block.ParseUUID(s)
	if err != nil {
		panic(fmt.Sprintf("sim: %v", err))
	}
	return u
}

func diskID(s string) block.DiskID     { return block.DiskID{UUID: mustUUID(s)} }
func volumeID(s string) block.VolumeID { return block.VolumeID{UUID: mustUUID(s)} }

// volumesOf yields all volumes, including snapshots and pending clones.
func volumesOf(v *metadata.View) iter.Seq2[block.VolumeID, *metapb.Volume] {
	return func(yield func(block.VolumeID, *metapb.Volume) bool) {
		for _, vol := range v.Volumes(metadata.Position{}, 0) {
			if !yield(volumeID(vol.Id), vol) {
				return
			}
		}
	}
}

func mapOf(v *metadata.View, id block.VolumeID) (core.Map, error) {
	m := v.Map(id)
	if m == nil {
		return core.Map{}, block.ErrNotFound
	}
	return adapt.Map(m)
}

func incarnationOf(i *metapb.Incarnation) block.Incarnation {
	out, err := adapt.Incarnation(i)
	if err != nil {
		panic(fmt.Sprintf("sim: %v", err))
	}
	return out
}

// shortKinds are the commands that scenarios and traces do not call by their protobuf names.
var shortKinds = map[string]string{"commit-extent-groups": "commit", "move-extent-group": "move"}

// fenced converts a primary's command to a log entry with the production mappings. Scenarios use
// the returned kind to select the commands that they delay or drop.
func fenced(f core.Fence, cmd core.Command) (kind string, entry *metapb.Command) {
	c, err := adapt.ProposeRequest(f, cmd).FencedCommand()
	if err != nil {
		panic(fmt.Sprintf("sim: %v", err))
	}
	m := c.ProtoReflect()
	kind = strings.ReplaceAll(string(m.WhichOneof(m.Descriptor().Oneofs().ByName("kind")).Name()), "_", "-")
	return cmp.Or(shortKinds[kind], kind), &metapb.Command{Kind: &metapb.Command_Fenced{Fenced: c}}
}
