package metadata

import (
	"cmp"
	"fmt"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

func (d *draft) cordonNode(c *metapb.CordonNode) (*metapb.Node, error) {
	n := d.Node(c.Name)
	if n == nil {
		return nil, fmt.Errorf("%w: node %.300q is not registered", block.ErrNotFound, c.Name)
	}
	if n.Cordoned == c.Cordoned {
		return n, nil
	}
	n = proto.CloneOf(n)
	n.Cordoned = c.Cordoned
	d.nodes = d.nodes.Set(n.Name, n)
	if n.Cordoned {
		d.emit(&metapb.Event{Type: NodeCordoned, Node: n.Name}, "node %q was cordoned: it gets no new data or primaries", n.Name)
	} else {
		d.emit(&metapb.Event{Type: NodeUncordoned, Node: n.Name}, "node %q is no longer cordoned", n.Name)
	}
	return n, nil
}

func (d *draft) setDiskType(c *metapb.SetDiskType) (*metapb.Disk, error) {
	id, old, err := d.findDisk(c.DiskId)
	if err := cmp.Or(metapb.ValidateDiskType(c.Type), err); err != nil {
		return nil, err
	}
	if old.AssignedType == c.Type {
		return old.Disk, nil
	}
	next := proto.CloneOf(old.Disk)
	next.AssignedType = c.Type
	d.setDisk(id, next)
	d.emit(&metapb.Event{Type: DiskTypeChanged, Node: next.Node, DiskId: next.Id},
		"the type of disk %s is %s now", next.Id, cmp.Or(placement.DiskType(next), "unknown"))
	return next, nil
}
