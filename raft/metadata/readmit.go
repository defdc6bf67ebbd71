package metadata

import (
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/detail"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	nodeReadmitted = "NodeReadmitted" // the type of an event
	maxRetired     = 8                // directories that a node remembers
)

// readmitNode retires a node's data directory; see "Readmission" in NODES.md.
func (d *draft) readmitNode(c *metapb.ReadmitNode) error {
	old := d.Node(c.Name)
	switch {
	case old == nil:
		return fmt.Errorf("%w: node %.300q is not registered", block.ErrNotFound, c.Name)
	case old.Process != c.Process:
		return overtaken(fmt.Sprintf("the server of node %q", c.Name))
	case old.Readmission.GetStage() == metapb.Readmission_AWAITS_SERVER:
		return nil
	}
	n := proto.CloneOf(old)
	retired := append(n.Readmission.GetRetired(), n.Directory)
	n.Readmission = &metapb.Readmission{Stage: metapb.Readmission_AWAITS_SERVER, Retired: retired[max(0, len(retired)-maxRetired):]}
	d.nodes = d.nodes.Set(n.Name, n)
	d.emit(&metapb.Event{Type: nodeReadmitted, Node: n.Name}, "the data directory of node %q was retired: a server with an empty one may join under that name", n.Name)
	return nil
}

// readmissionAfter returns a node's readmission after one more registration.
func readmissionAfter(old *metapb.Readmission) *metapb.Readmission {
	switch old.GetStage() {
	case metapb.Readmission_AWAITS_SERVER:
		return &metapb.Readmission{Stage: metapb.Readmission_AWAITS_DISKS, Retired: old.Retired}
	case metapb.Readmission_AWAITS_DISKS:
		return &metapb.Readmission{Retired: old.Retired}
	default:
		return old
	}
}

// dropUnlistedDisks handles the disks that a node no longer lists. before is its previous
// registration.
func (d *draft) dropUnlistedDisks(node string, before *metapb.Node, listed map[block.DiskID]bool) {
	switch before.GetReadmission().GetStage() {
	case metapb.Readmission_AWAITS_SERVER: // a joining server has not opened its disks yet
	case metapb.Readmission_AWAITS_DISKS:
		d.loseDisks(node, listed)
		d.orphanDisks(node, listed, fmt.Sprintf("node %q was reinstalled without it", node))
	default:
		d.orphanDisks(node, listed, fmt.Sprintf("node %q started without it", node))
	}
}

// loseDisks starts the rebuild of a reinstalled node's disks, except the given ones.
func (d *draft) loseDisks(node string, except map[block.DiskID]bool) {
	for id, old := range entries(d.disks) {
		if old.Node != node || except[id] || old.Lost {
			continue
		}
		lost := proto.CloneOf(old.Disk)
		lost.Lost = true
		d.setDisk(id, lost)
		d.emit(&metapb.Event{Type: DiskLost, Node: node, DiskId: lost.Id},
			"disk %s at %q did not return with node %q: its replicas will be rebuilt on other disks", lost.Id, lost.Path, node)
	}
}

// CheckDirectory returns ErrInUse if a server's data directory is not the one registered for its
// node: a voter that lost acknowledged entries could elect a leader that lacks them. A node that
// has none registered, or is being readmitted, accepts any directory that it has not retired.
func CheckDirectory(n *metapb.Node, directory string) error {
	r := n.GetReadmission()
	switch {
	case directory != "" && slices.Contains(r.GetRetired(), directory):
		err := fmt.Errorf("%w: this data directory of node %q was retired when the node was readmitted: start the server with its newer directory; "+
			"or run `gabion node readmit %s`, and start the server with --join and an empty --data", block.ErrInUse, n.GetName(), text.ShellWord(n.GetName()))
		return metapb.WithDetail(err, detail.Retired, directory)
	case n.GetDirectory() == "" || n.GetDirectory() == directory || r.GetStage() == metapb.Readmission_AWAITS_SERVER:
		return nil
	}
	return fmt.Errorf("%w: node %q is registered with another data directory: start the server with that directory, or under another name; "+
		"if the directory is permanently lost, run `gabion node readmit %s` first", block.ErrInUse, n.GetName(), text.ShellWord(n.GetName()))
}
