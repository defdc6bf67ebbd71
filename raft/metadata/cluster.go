package metadata

import (
	"cmp"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
)

func (d *draft) initCluster(c *metapb.InitCluster) error {
	parameters := proto.CloneOf(c)
	parameters.Security = nil
	if d.cluster != nil {
		if proto.Equal(d.cluster, parameters) {
			return nil
		}
		return fmt.Errorf("%w: cluster %s is already initialised, with extents of %d bytes, %d default replicas and overcommit %d",
			block.ErrExists, d.cluster.ClusterId, d.cluster.ExtentSize, d.cluster.DefaultReplicas, d.cluster.Overcommit)
	}
	if _, err := parseID("cluster", c.ClusterId); err != nil {
		return err
	}
	if err := (block.Geometry{ExtentSize: c.ExtentSize}).Validate(); err != nil {
		return err
	}
	if err := cmp.Or(checkDefaultReplicas(c.DefaultReplicas), checkOvercommit(c.Overcommit)); err != nil {
		return err
	}
	d.cluster = parameters
	if c.Security != nil {
		return d.startSecurity(c.Security)
	}
	return nil
}

func checkDefaultReplicas(replicas uint32) error {
	if replicas < 1 || replicas > placement.MaxReplicas {
		return fmt.Errorf("%w: the default number of replicas must be 1 to %d, not %d", block.ErrInvalid, placement.MaxReplicas, replicas)
	}
	return nil
}

func checkOvercommit(ratio uint32) error {
	if ratio > placement.MaxOvercommit {
		return fmt.Errorf("%w: the overcommit ratio must be at most %d, not %d", block.ErrInvalid, placement.MaxOvercommit, ratio)
	}
	return nil
}

// setOvercommit accepts a ratio below the current provisioning. It limits only new volumes and
// growth.
func (d *draft) setOvercommit(ratio uint32) error {
	if err := checkOvercommit(ratio); err != nil || ratio == d.cluster.Overcommit {
		return err
	}
	d.cluster = proto.CloneOf(d.cluster)
	d.cluster.Overcommit = ratio
	return nil
}

func (d *draft) putNode(c *metapb.PutNode) error {
	if c.Node == nil {
		return fmt.Errorf("%w: no node to register", block.ErrInvalid)
	}
	n := proto.CloneOf(c.Node)
	n.Up, n.SeenAt, n.Role = false, 0, metapb.Node_ROLE_UNSPECIFIED
	if err := checkNode(n); err != nil {
		return err
	}
	old := d.Node(n.Name)
	n.Cordoned, n.Departure = old.GetCordoned(), departureAfter(old, n.Process)
	if !d.rules.registersDirectories() {
		n.Directory = cmp.Or(old.GetDirectory(), n.Directory)
	}
	if err := CheckDirectory(old, n.Directory); err != nil {
		return err
	}
	n.Readmission, n.MaintenanceUntil = readmissionAfter(old.GetReadmission()), old.GetMaintenanceUntil()
	if err := d.completeEnrollment(n.Name); err != nil {
		return err
	}
	if !proto.Equal(old, n) {
		d.nodes = d.nodes.Set(n.Name, n)
	}
	if old.GetProcess() != n.Process || old == nil {
		d.emit(&metapb.Event{Type: NodeRegistered, Node: n.Name}, "node %q of rack %q started", n.Name, n.Rack)
	}
	if old != nil && old.Rack != n.Rack {
		d.emit(&metapb.Event{Type: NodeRackChanged, Node: n.Name}, "node %q moved from rack %q to rack %q with the data on its disks",
			n.Name, old.Rack, n.Rack)
	}
	listed, err := d.storeDisks(n.Name, c.Disks, c.MovedDisks)
	if err != nil {
		return err
	}
	d.dropUnlistedDisks(n.Name, old, listed)
	return nil
}

func checkNode(n *metapb.Node) error {
	if err := checkNameAndRack(n.Name, n.Rack); err != nil {
		return err
	}
	return checkText(fmt.Sprintf("node %q", n.Name), n.MetadataAddress, n.RaftAddress, n.ReplicaAddress,
		n.NbdAddress, n.NbdSocket, n.Process, n.Version, n.Directory)
}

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

func (d *draft) putDisks(c *metapb.PutDisks) error {
	if d.Node(c.Node) == nil {
		return fmt.Errorf("%w: node %.300q is not registered", block.ErrNotFound, c.Node)
	}
	_, err := d.storeDisks(c.Node, c.Disks, nil)
	return err
}

// storeDisks stores the disks that a node reports and returns their ids.
func (d *draft) storeDisks(node string, disks []*metapb.Disk, moved []string) (map[block.DiskID]bool, error) {
	if len(disks) > maxDisks {
		return nil, fmt.Errorf("%w: node %q reports %d disks in one command; at most %d are allowed",
			block.ErrTooLarge, node, len(disks), maxDisks)
	}
	listed := make(map[block.DiskID]bool, len(disks))
	for _, reported := range disks {
		id, err := parseDisk(reported.GetId())
		if err != nil {
			return nil, fmt.Errorf("node %q: %w", node, err)
		}
		if listed[id] {
			return nil, fmt.Errorf("%w: node %q reports disk %s twice", block.ErrInvalid, node, id)
		}
		listed[id] = true
		next := proto.CloneOf(reported)
		next.Node = node
		if err := checkDisk(next); err != nil {
			return nil, err
		}
		if err := d.storeDisk(id, next, slices.Contains(moved, next.Id)); err != nil {
			return nil, err
		}
	}
	return listed, nil
}

func checkDisk(d *metapb.Disk) error {
	switch {
	case d.State == metapb.Disk_STATE_UNSPECIFIED:
		return fmt.Errorf("%w: disk %s of node %q has no state", block.ErrInvalid, d.Id, d.Node)
	case d.Capacity < 0 || d.Available < 0 || d.Available > d.Capacity:
		return fmt.Errorf("%w: disk %s of node %q reports %d of %d bytes available",
			block.ErrInvalid, d.Id, d.Node, d.Available, d.Capacity)
	case d.MaxFileSize < 0:
		return fmt.Errorf("%w: disk %s of node %q reports a maximum file size of %d bytes", block.ErrInvalid, d.Id, d.Node, d.MaxFileSize)
	}
	if d.Incarnation != nil {
		if err := checkIncarnation(d.Incarnation); err != nil {
			return fmt.Errorf("disk %s of node %q: %w", d.Id, d.Node, err)
		}
	}
	if err := cmp.Or(metapb.ValidateDiskType(d.ReportedType), metapb.ValidateDiskType(d.AssignedType)); err != nil {
		return fmt.Errorf("disk %s of node %q: %w", d.Id, d.Node, err)
	}
	at := d.Location
	return checkText("disk "+d.Id, d.Path, d.Problem, d.IoMode, d.FileSystem, at.GetNode(), at.GetDevice(), at.GetAlias(), at.GetSerial())
}

// storeDisk stores one disk. It refuses a disk of another node, because one id in two places means
// a cloned disk, and using both would mix two histories. A disk can change nodes if it is orphaned,
// or if the leader found its old node down (moved).
func (d *draft) storeDisk(id block.DiskID, next *metapb.Disk, moved bool) error {
	old, known := d.disks.Get(id)
	if next.Removed = old.GetRemoved(); next.Removed {
		return nil // its server has yet to learn of the removal
	}
	next.Swapping = false
	KeepUnreported(old.Disk, next)
	if known && old.Node != next.Node && old.Node != "" && !moved {
		return fmt.Errorf("%w: disk %s at %q of node %q is already registered at %q of node %q, so one may be a copy of the other: "+
			"if the disk was moved, stop the old node's server and wait until it counts as down (10 s), or restart that server without the disk",
			block.ErrInUse, id, next.Path, next.Node, old.Path, old.Node)
	}
	if known && proto.Equal(old.Disk, next) {
		return nil
	}
	if old.GetLocation() == nil && next.Location != nil { // a disk that was only renamed replaces none
		d.inheritType(next, known)
		d.endSwapsAt(next)
	}
	d.setDisk(id, next)
	if !known || old.State != next.State || old.Node != next.Node || old.Lost && !next.Lost {
		d.emitDisk(next)
	} else if d.rules.plansMoves() && filled(old.Disk) && !filled(next) { // wakes the primaries that wait for room
		d.emit(&metapb.Event{Type: DiskRelieved, Node: next.Node, DiskId: next.Id},
			"disk %s at %q of node %q is below its high-water mark again", next.Id, next.Path, next.Node)
	}
	if known && old.Lost && !next.Lost && next.State == metapb.Disk_FULL { // primaries delete leftover data on DiskOnline
		d.emit(&metapb.Event{Type: DiskOnline, Node: next.Node, DiskId: next.Id}, "disk %s at %q of node %q is reachable again", next.Id, next.Path, next.Node)
	}
	return nil
}

// inheritType gives a new disk the assigned type of the last one in its place; see "Disk types" in
// NODES.md. added says that a command has announced the disk.
func (d *draft) inheritType(successor *metapb.Disk, added bool) {
	if successor.AssignedType != "" || !d.rules.inheritsDiskTypes() {
		return
	}
	for _, id := range slices.Backward(d.numbered) {
		if old := d.Disk(id); old.GetId() != successor.Id && successor.TookPlaceOf(old) {
			if old.ReportedType == successor.ReportedType && (!old.Removed || old.Swapping && !added) {
				successor.AssignedType = old.AssignedType
			}
			return
		}
	}
}

// endSwapsAt ends the wait of the removed disks whose place a new disk has taken.
func (d *draft) endSwapsAt(successor *metapb.Disk) {
	for id, old := range entries(d.disks) {
		if old.Swapping && successor.TookPlaceOf(old.Disk) {
			next := proto.CloneOf(old.Disk)
			next.Swapping = false
			d.setDisk(id, next)
		}
	}
}

// setDisk saves a disk in the draft, and gives a new one the next number.
func (d *draft) setDisk(id block.DiskID, next *metapb.Disk) {
	old, known := d.disks.Get(id)
	if !known {
		d.numbered = append(d.numbered, id)
		old.number = diskNumber(len(d.numbered))
	}
	d.disks = d.disks.Set(id, disk{Disk: next, number: old.number})
}

func (d *draft) emitDisk(disk *metapb.Disk) {
	e := &metapb.Event{Node: disk.Node, DiskId: disk.Id}
	switch disk.State {
	case metapb.Disk_FULL:
		e.Type = DiskFull
		d.emit(e, "disk %s at %q of node %q is full: add disks or delete data", disk.Id, disk.Path, disk.Node)
	case metapb.Disk_FAILED:
		e.Type = DiskFailed
		d.emit(e, "disk %s at %q of node %q failed: %s", disk.Id, disk.Path, disk.Node, disk.Problem)
	default:
		e.Type = DiskOnline
		d.emit(e, "disk %s at %q of node %q is online", disk.Id, disk.Path, disk.Node)
	}
}

// orphanDisks detaches a node's disks from it and marks them failed, except the given ones.
func (d *draft) orphanDisks(node string, except map[block.DiskID]bool, why string) {
	for id, old := range entries(d.disks) {
		if old.Node != node || except[id] {
			continue
		}
		gone := proto.CloneOf(old.Disk)
		gone.Node, gone.State, gone.Available = "", metapb.Disk_FAILED, 0
		gone.Problem = why
		d.setDisk(id, gone)
		d.emit(&metapb.Event{Type: DiskFailed, Node: node, DiskId: gone.Id},
			"disk %s at %q failed: %s", gone.Id, gone.Path, gone.Problem)
	}
}
