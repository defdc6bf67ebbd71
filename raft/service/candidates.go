package service

import (
	"cmp"
	"slices"

	"github.com/gabion-storage/gabion/raft/internal/primaries"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
	"github.com/gabion-storage/gabion/server/block"
)

// candidates returns the nodes that can serve a volume, best first: those that are up, among them
// the primary, and the others as primaries.Rank orders them. entry is the client's server, if known.
func (s *Service) candidates(v *metadata.View, id block.VolumeID, entry string) (list []*metapb.Node) {
	ranked := s.assess(v, id, entry)
	primaries.Rank(ranked, s.serving.distanceWeight())
	for _, c := range ranked {
		list = append(list, v.Node(c.Node))
	}
	stays := v.Grant(id).GetNode()
	safer := func(c primaries.Candidate) bool { return c.Fitness < primaries.Unsafe && s.nodes.up(c.Node) }
	if s.consumes(v, id)[stays] && slices.ContainsFunc(ranked, safer) || !s.nodes.upFor(stays, returns) {
		stays = ""
	}
	list = s.nodes.asHeard(list)
	slices.SortStableFunc(list, func(a, b *metapb.Node) int {
		return cmp.Or(first(a.GetUp(), b.GetUp()), first(a.GetName() == stays, b.GetName() == stays))
	})
	return list
}

// assess describes the nodes that can serve a volume. It omits nodes without a disk, without a
// replica of a volume that has data, or outside the volume's required rack. The order breaks ties:
// nodes in the volume's rack come first, then those with the most free space.
func (s *Service) assess(v *metadata.View, id block.VolumeID, entry string) (list []primaries.Candidate) {
	nodes, disks := s.eligible(v, id)
	room, keepsData := map[string]int64{}, map[string]bool{}
	for _, d := range disks {
		if node := d.GetNode(); node != "" && d.GetState() != metapb.Disk_FAILED {
			room[node] += d.GetAvailable()
			keepsData[node] = keepsData[node] || !placement.Leaves(d)
		}
	}
	has, vol, primary, consumes := copiesOf(v, id), v.Volume(id), v.Grant(id).GetNode(), s.consumes(v, id)
	nodes = slices.DeleteFunc(nodes, func(n *metapb.Node) bool {
		_, hasDisk := room[n.GetName()]
		holds := has[n.GetName()] != noCopy
		return !(hasDisk && (holds || len(has) == 0 && mayLie(vol, n))) && !(n.GetName() == primary && (holds || n.GetUp()))
	})
	slices.SortStableFunc(nodes, func(a, b *metapb.Node) int {
		return cmp.Or(first(a.GetRack() == vol.GetRack(), b.GetRack() == vol.GetRack()), cmp.Compare(room[b.GetName()], room[a.GetName()]))
	})
	attachments, impaired := v.Attachments(id), s.impairedNodes(disks, has)
	for _, n := range nodes {
		c := primaries.Candidate{Node: n.GetName(), Entry: n.GetName() == entry}
		switch {
		case len(has) > 0 && has[c.Node] == noCopy:
			c.Fitness = primaries.NoReplica
		case has[c.Node] == behind:
			c.Fitness = primaries.OutOfSync
		case impaired[c.Node] == primaries.Hung:
			c.Fitness = primaries.Hung
		case consumes[c.Node]:
			c.Fitness = primaries.Unsafe
		case impaired[c.Node] == primaries.Impaired:
			c.Fitness = primaries.Impaired
		case !n.GetUp() || s.serving.health(n).unready:
			c.Fitness = primaries.Unready
		case n.GetCordoned() || !keepsData[c.Node]:
			c.Fitness = primaries.Retiring
		case len(has) == 0 && vol.GetRack() != "" && vol.GetRack() != n.GetRack():
			c.Fitness = primaries.OtherRack
		}
		if v.Level() >= metadata.LevelPlanner {
			c.Distance, c.Load = consumerDistance(v, attachments, n), s.serving.load(c.Node, id)
		}
		list = append(list, c)
	}
	return list
}

// impairedNodes rates the nodes of a volume's eligible disks as Fit, Impaired or Hung. A node's best
// disk decides, since the primary can mark the others out.
func (s *Service) impairedNodes(disks []*metapb.Disk, has copies) map[string]primaries.Fitness {
	rating := map[string]primaries.Fitness{}
	holdsReplica := func(node string) bool { return len(has) == 0 || has[node] != noCopy }
	for _, d := range disks {
		fitness := primaries.Fit
		switch {
		case d.GetState() == metapb.Disk_FAILED:
			continue
		case d.GetImpairment() == metapb.Disk_HUNG:
			fitness = primaries.Hung
		case d.Impaired() || slices.ContainsFunc(s.nodes.brokenPaths(d.GetNode()), holdsReplica):
			fitness = primaries.Impaired
		}
		if other, rated := rating[d.GetNode()]; !rated || fitness < other {
			rating[d.GetNode()] = fitness
		}
	}
	return rating
}

// consumerDistance returns how far a node is from the nearest consumer. A consumer's rack is known
// if it is a storage node or has registered.
func consumerDistance(v *metadata.View, attachments []*metapb.Attachment, n *metapb.Node) primaries.Distance {
	distance := primaries.Far
	for _, a := range attachments {
		if a.GetNode() == n.GetName() {
			return primaries.SameNode
		}
		if rack := cmp.Or(v.Node(a.GetNode()).GetRack(), v.Consumer(a.GetNode()).GetRack()); rack != "" && rack == n.GetRack() {
			distance = primaries.SameRack
		}
	}
	return distance
}

// eligible returns a volume's nodes and disks, so that the cost of a failover does not grow with
// the cluster. For a volume without replicas it returns all of them.
func (s *Service) eligible(v *metadata.View, id block.VolumeID) (nodes []*metapb.Node, disks []*metapb.Disk) {
	members := v.Copies(id)
	if len(members) == 0 {
		return s.nodes.all(v), s.nodes.disks(v)
	}
	names := []string{v.Grant(id).GetNode()}
	for _, m := range members {
		d := diskOf(v, m.GetDiskId())
		disks, names = append(disks, d), append(names, d.GetNode())
	}
	slices.Sort(names)
	for _, name := range slices.Compact(names) {
		if n := v.Node(name); n != nil {
			nodes = append(nodes, n)
		}
	}
	return s.nodes.asHeard(nodes), s.nodes.asReported(disks)
}

// consumes returns the nodes that have the volume attached as a device and have a buffered disk.
// They serve it only as a last resort: writing back the device's pages would need page cache for
// the image file, which can deadlock.
func (s *Service) consumes(v *metadata.View, id block.VolumeID) map[string]bool {
	attached, nodes := v.Attachments(id), map[string]bool{}
	if len(attached) == 0 {
		return nodes
	}
	_, disks := s.eligible(v, id)
	for _, d := range disks {
		uses := func(a *metapb.Attachment) bool { return a.GetDevice() && a.GetNode() == d.GetNode() }
		if d.GetIoMode() == "buffered" && slices.ContainsFunc(attached, uses) {
			nodes[d.GetNode()] = true
		}
	}
	return nodes
}

// first orders true before false.
func first(a, b bool) int {
	switch {
	case a == b:
		return 0
	case a:
		return -1
	}
	return 1
}
