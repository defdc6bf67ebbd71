package service

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"sync"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/remedy"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/internal/liveness"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// diskAPI adds, drains, swaps and removes disks.
type diskAPI struct {
	*env
	swapMu sync.Mutex // keeps two swaps from relying on each other's disks
}

// "Adding and removing disks" in server/replica/DESIGN.md describes the steps and the crash
// behaviour of AddDisk and RemoveDisk.

// ListDisks implements the API. It lists a removed disk until its replicas are rebuilt, and
// while it awaits a successor.
func (s *diskAPI) ListDisks(ctx context.Context, _ *metapb.ListDisksRequest) (*metapb.ListDisksResponse, error) {
	v, err := s.store.cluster(ctx)
	if err != nil {
		return nil, err
	}
	gone := func(d *metapb.Disk) bool {
		return d.GetRemoved() && d.GetExtentGroups() == 0 && !query.AwaitsSuccessor(v, d)
	}
	disks := slices.DeleteFunc(s.observer.observe(v).ShownDisks(s.nodes.Disks(v)), gone)
	out := &metapb.ListDisksResponse{Disks: disks, Spaces: diskSpaces(s.space.Recent(v)), Latencies: map[string]*metapb.Latency{}}
	for _, d := range disks {
		if l := s.nodes.DiskLatency(d); l != nil {
			out.Latencies[d.GetId()] = l
		}
	}
	return out, nil
}

// AddDisk implements the API. It returns when the disk can receive data.
func (s *diskAPI) AddDisk(ctx context.Context, in *metapb.AddDiskRequest) (*metapb.Disk, error) {
	ctx, cancel := beforeDeadline(ctx, s.lifetime)
	defer cancel()
	v, err := s.store.cluster(ctx)
	if err != nil {
		return nil, err
	}
	n, err := s.mayAddDisk(v, in)
	if err != nil {
		return nil, err
	}
	in.Path = filepath.Clean(in.GetPath())
	id, err := s.addDisk(ctx, n, in, nil)
	if err != nil {
		return nil, err
	}
	return s.shownDisk(id), nil
}

// addDisk returns the new disk's id. If it replaces another, an empty path means that one's place.
func (s *diskAPI) addDisk(ctx context.Context, n *metapb.Node, in *metapb.AddDiskRequest, replaced *metapb.Disk) (string, error) {
	change := &metapb.ChangeDiskRequest{
		Change: &metapb.ChangeDiskRequest_PreparePath{PreparePath: in.GetPath()}, Overwrite: in.GetOverwrite(), OldDisk: replaced.GetId(),
	}
	id, err := s.peers.askToChangeDisk(ctx, n, change)
	if err != nil {
		return "", err
	}
	if err := checkDiskCount(s.store.view(), []*metapb.Disk{{Id: id}}); err != nil {
		return "", err
	}
	c := &metapb.AddDisk{DiskId: id, Node: n.GetName(), Path: cmp.Or(in.GetPath(), replaced.Place()), Type: in.GetType()}
	if _, err := s.store.propose(ctx, &metapb.Command{Kind: &metapb.Command_AddDisk{AddDisk: c}}); err != nil {
		return "", err
	}
	change.Change = &metapb.ChangeDiskRequest_AddPath{AddPath: in.GetPath()}
	if id, err = s.peers.askToChangeDisk(ctx, n, change); err != nil {
		return "", err
	}
	if _, err = s.store.machine.until(ctx, func(v *metadata.View) bool { return query.Disk(v, id).GetNode() == n.GetName() }); err != nil {
		return "", fmt.Errorf("%w: node %q has opened disk %s, but not reported it yet: see its log", block.ErrUnknown, n.GetName(), id)
	}
	return id, s.endSwaps(ctx, id, replaced)
}

// mayAddDisk makes the checks that need no access to the directory, and returns the node.
func (s *diskAPI) mayAddDisk(v *metadata.View, in *metapb.AddDiskRequest) (*metapb.Node, error) {
	if err := metapb.ValidateDiskType(in.GetType()); err != nil {
		return nil, err
	}
	n, err := findNode(v, in.GetNode())
	if err == nil && !s.nodes.HeardRecently(n.GetName()) {
		err = fmt.Errorf("%w: node %q is down: start its server first", block.ErrPrecondition, n.GetName())
	}
	return n, err
}

// RemoveDisk implements the API. If the disk's server is up, it returns when that has closed the
// disk. Otherwise the server closes it when it learns of the removal.
func (s *diskAPI) RemoveDisk(ctx context.Context, in *metapb.RemoveDiskRequest) (*metapb.RemoveDiskResponse, error) {
	ctx, cancel := beforeDeadline(ctx, s.lifetime)
	defer cancel()
	v, err := s.store.cluster(ctx)
	if err != nil {
		return nil, err
	}
	disk := in.GetDisk()
	if err := s.mayRemoveDisk(v, disk); err != nil {
		return nil, err
	}
	if err := s.commitRemoval(ctx, disk, false); err != nil {
		return nil, err
	}
	return &metapb.RemoveDiskResponse{}, s.awaitRelease(ctx, v.Node(query.Disk(v, disk).GetNode()), disk)
}

// awaitRelease waits until a node, if there is one and it answers, has closed a removed disk.
func (s *diskAPI) awaitRelease(ctx context.Context, n *metapb.Node, disk string) error {
	timeout := liveness.ProbeTimeout
	if s.nodes.Up(n.GetName()) { // mistaking a slow node for a dead one would report an open disk as closed
		timeout *= 10
	}
	probe, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	if running := n != nil && s.prober.Probe(probe, n) == nil; !running {
		return nil
	}
	_, err := s.peers.askToChangeDisk(ctx, n, &metapb.ChangeDiskRequest{Change: &metapb.ChangeDiskRequest_RemoveDisk{RemoveDisk: disk}})
	if err != nil { // not wrapped: a client would retry, and find nothing left to wait for
		return fmt.Errorf("%w: disk %s is removed, but may stay open until its server logs \"disk removed\": %v", block.ErrInUse, disk, err)
	}
	return nil
}

// mayRemoveDisk keeps a disk whose live volumes have no other replica on a server that is up. The
// state machine makes the other checks, but does not know which servers are.
func (s *diskAPI) mayRemoveDisk(v *metadata.View, disk string) error {
	for _, id := range v.Contents(func(d *metapb.Disk) bool { return d.GetId() == disk && !d.GetRemoved() })[disk].Volumes {
		if !v.Reclaimable(id) && s.nodes.Blocked(v, id) {
			return fmt.Errorf("%w: disk %s holds data of volume %q, part of which has no reachable in-sync replica: %s",
				block.ErrInUse, disk, v.Volume(id).GetName(), remedy.NoReplica(id.String()))
		}
	}
	return nil
}

// SetDisk implements the API.
func (s *diskAPI) SetDisk(ctx context.Context, in *metapb.SetDiskRequest) (*metapb.Disk, error) {
	c := &metapb.SetDiskType{DiskId: in.GetDisk(), Type: in.GetType()}
	if err := s.store.readAndPropose(ctx, &metapb.Command{Kind: &metapb.Command_SetDiskType{SetDiskType: c}}); err != nil {
		return nil, err
	}
	return s.shownDisk(c.DiskId), nil
}

// shownDisk returns a registered disk as ListDisks would.
func (s *diskAPI) shownDisk(id string) *metapb.Disk {
	v := s.store.view()
	return s.observer.observe(v).ShownDisks([]*metapb.Disk{query.Disk(v, id)})[0]
}

// Drain implements the API.
func (s *diskAPI) Drain(ctx context.Context, in *metapb.DrainRequest) (*metapb.DrainResponse, error) {
	v, err := s.store.cluster(ctx)
	if err != nil {
		return nil, err
	}
	disks, err := toDrain(v, in)
	if err != nil {
		return nil, err
	}
	c := &metapb.MarkDisks{Disks: disks, Mark: metapb.MarkDisks_KEPT}
	if !in.GetUndo() {
		if err := query.CheckDrain(v, disks); err != nil {
			return nil, fmt.Errorf("%w%s", err, s.withoutSpare(v, in))
		}
		c.Mark = metapb.MarkDisks_DRAINED
	}
	if len(disks) > 0 {
		if _, err := s.store.propose(ctx, &metapb.Command{Kind: &metapb.Command_MarkDisks{MarkDisks: c}}); err != nil {
			return nil, err
		}
	}
	if err := s.drainDiskless(ctx, v, in); err != nil {
		return nil, err
	}
	s.leader.Mover.Wake()
	v = s.store.view()
	marked := slices.DeleteFunc(s.nodes.Disks(v), func(d *metapb.Disk) bool { return !slices.Contains(disks, d.GetId()) })
	return &metapb.DrainResponse{Disks: s.observer.observe(v).ShownDisks(marked)}, nil
}

// withoutSpare ends the refusal of a drain with the command that needs no other node.
func (s *diskAPI) withoutSpare(v *metadata.View, in *metapb.DrainRequest) string {
	switch node := text.ShellWord(in.GetNode()); {
	case in.GetDisk() != "":
		return fmt.Sprintf("; to swap the disk for a new one, run `gabion disk replace %s`", query.DiskArgument(v, query.Disk(v, in.GetDisk())))
	case s.nodes.HeardRecently(in.GetNode()):
		return fmt.Sprintf("; to replace the machine without a spare, run `gabion node vacate %s`", node)
	default:
		return "; " + remedy.Readmit(in.GetNode())
	}
}

// toDrain returns the ids of the disks that a request names.
func toDrain(v *metadata.View, in *metapb.DrainRequest) (ids []string, err error) {
	node, disk := in.GetNode(), in.GetDisk()
	switch {
	case (node == "") == (disk == ""):
		return nil, fmt.Errorf("%w: specify either a node or a disk", block.ErrInvalid)
	case disk != "" && query.Disk(v, disk) == nil:
		return nil, fmt.Errorf("%w: there is no disk %.80q: see `gabion disk list`", block.ErrNotFound, disk)
	case disk != "":
		return []string{query.Disk(v, disk).GetId()}, nil
	}
	if _, err := findNode(v, node); err != nil {
		return nil, err
	}
	for _, d := range v.Disks() {
		if d.GetNode() == node {
			ids = append(ids, d.GetId())
		}
	}
	return ids, nil
}

// drainDiskless cordons a node that has no disk to mark as drained, so that it gives up its vote.
func (s *diskAPI) drainDiskless(ctx context.Context, v *metadata.View, in *metapb.DrainRequest) error {
	hasDisk := slices.ContainsFunc(v.Disks(), func(d *metapb.Disk) bool { return d.GetNode() == in.GetNode() && !d.GetRemoved() })
	if in.GetNode() == "" || hasDisk {
		return nil
	}
	c := &metapb.CordonNode{Name: in.GetNode(), Cordoned: !in.GetUndo()}
	_, err := s.store.propose(ctx, &metapb.Command{Kind: &metapb.Command_CordonNode{CordonNode: c}})
	return err
}

// reclaimableRefusal is the state machine's refusal of a removal that only reclaimable volumes prevent.
type reclaimableRefusal interface {
	error
	Reclaimable() map[string]bool // their ids
}

// proposeRemoval commits a command that takes disks out of the cluster. Reclaimable data may yield
// to it, so the caller must have made all its own checks.
func (s *diskAPI) proposeRemoval(ctx context.Context, c *metapb.Command, disks ...string) error {
	_, err := s.store.propose(ctx, c)
	if refusal, ok := errors.AsType[reclaimableRefusal](err); ok {
		plan, _ := s.leader.Mover.CurrentPlan(s.store.view())
		if err = s.leader.Reclaimer.ForRemoval(ctx, disks, refusal.Reclaimable(), plan); err == nil {
			_, err = s.store.propose(ctx, c)
		}
	}
	if refusal, ok := errors.AsType[reclaimableRefusal](err); ok {
		for vol := range s.store.view().Deleted() {
			if refusal.Reclaimable()[vol.GetId()] {
				return fmt.Errorf("%w; %s", err, remedy.Purge(vol.GetId()))
			}
		}
	}
	return err
}
