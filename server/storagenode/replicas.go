package storagenode

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"strconv"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/replica/link"
	"github.com/gabion-storage/gabion/server/replica/replicaio"
	"github.com/gabion-storage/gabion/server/storagenode/adapt"
	"github.com/gabion-storage/gabion/server/storagenode/lineage"
)

// replicaConnector implements primary.Replicas with local disks and links to remote ones.
// It reads only the local state, which is available without a quorum.
type replicaConnector struct{ *Server }

// dialTimeout bounds how long an unresponsive node delays the opening of a volume.
const dialTimeout = time.Second

func (c replicaConnector) Replica(ctx context.Context, v core.VolumeInfo, disk block.DiskID) (replicaio.Replica, error) {
	rep, err := c.disks.store.Replica(description(v), disk)
	if err == nil {
		return rep, nil
	}
	view := c.machine.View()
	node := view.Disk(disk).GetNode()
	if node == c.Node {
		return nil, err
	}
	address := view.Node(node).GetReplicaAddress()
	if address == "" {
		return nil, fmt.Errorf("%w: no node is known to have disk %s", block.ErrUnavailable, disk)
	}
	d, relatives := description(v), view.Relatives(v.ID)
	line, _ := view.Lineage(v.ID)
	line.Older = line.Older[:min(len(line.Older), link.MaxRelatives)]
	remote, err := c.dialer.DialWithin(ctx, address, link.Hello{
		Cluster: c.identity.cluster.InEpoch(c.identity.epoch), Disk: disk,
		Volume: d.ID, Name: d.Name, Size: d.Size, Version: d.Version, Policy: d.Policy,
		Relatives: relatives[:min(len(relatives), link.MaxRelatives)], Lineage: line,
	}, dialTimeout)
	if err != nil {
		c.registrar.ports.suspect(node)
		return nil, fmt.Errorf("node %q: %w", node, err)
	}
	return remote, nil
}

// description returns the record stored next to an image for offline recovery.
func description(v core.VolumeInfo) image.Description {
	durability, onFull := "flush", "error"
	if v.WriteThrough {
		durability = "write-through"
	}
	if v.WaitWhenFull {
		onFull = "wait"
	}
	d := image.Description{
		ID: v.ID, Name: v.Name, Size: v.Size, Version: v.Version,
		Policy: map[string]string{
			"replicas":    strconv.Itoa(v.Replicas),
			"block-size":  strconv.FormatInt(v.BlockSize, 10),
			"durability":  durability,
			"on-full":     onFull,
			"cache-epoch": strconv.FormatUint(uint64(v.CacheEpoch), 10),
		},
	}
	if v.Preallocate {
		d.Policy[image.PreallocateKey] = "true"
	}
	return d
}

func (c replicaConnector) CheckUnwritten(ctx context.Context, id block.VolumeID, replicas []core.ReplicaRecord) error {
	except := make([]block.DiskID, 0, len(replicas))
	var admitted block.Generation
	var stamp block.Stamp
	for _, m := range replicas {
		except, admitted, stamp = append(except, m.Disk), max(admitted, m.Admitted), max(stamp, m.Stamp)
	}
	var err error
	if !wait.For(ctx, func() { // a disk may hang
		if err = c.disks.store.CheckUnwritten(id, except); errors.Is(err, block.ErrPrecondition) {
			err = c.disks.store.CheckUnwritten(id, append(except, c.disks.store.Predating(id, admitted, stamp)...))
		}
	}) {
		return fmt.Errorf("%w: looking for volume %s on the local disks: %w", block.ErrUnavailable, id, ctx.Err())
	}
	return err
}

func (c replicaConnector) NewHold(snapshot block.VolumeID, to block.DiskID, wake func()) core.Hold {
	return c.order.Hold(snapshot, to, wake)
}

func (c replicaConnector) Sibling(id block.VolumeID, group block.GroupIndex, disks []block.DiskID) block.VolumeID {
	return lineage.Sibling(c.machine.View(), id, group, disks)
}

func (c replicaConnector) SharesScrub(id block.VolumeID, scrub uint64) bool {
	return lineage.SharesScrub(c.machine.View(), id, scrub)
}

// openForRemote opens a local replica for a remote primary.
func (s *diskSet) openForRemote(_ context.Context, h link.Hello) (replicaio.Local, error) {
	rep, err := s.store.Replica(image.Description{ID: h.Volume, Name: h.Name, Size: h.Size, Version: h.Version, Policy: maps.Clone(h.Policy)}, h.Disk)
	if err != nil {
		return nil, err
	}
	rep.SuggestRelatives(h.Relatives)
	rep.SuggestLineage(h.Lineage)
	return rep, nil
}

// describeImage implements replica.Config.Describe with this server's copy of the metadata.
func (e *environment) describeImage(id block.VolumeID) (image.Description, bool) {
	m, err := adapt.Map(&metapb.VolumeMap{Volume: e.machine.View().Volume(id)}) // fails for an unknown volume
	return description(m.Volume), err == nil
}

// recheckRestartedDisks rechecks closed volumes whenever one of their disks returns with a new
// incarnation, until ctx ends. An open volume notices the restart through its connection.
func (s *Server) recheckRestartedDisks(ctx context.Context) {
	seen := map[string]*metapb.Incarnation{}
	for _, d := range s.machine.View().Disks() { // no volume has closed yet, and Granted scans all
		seen[d.GetId()] = d.GetIncarnation()
	}
	for wait.Sleep(ctx, heartbeatInterval) {
		view := s.machine.View()
		for _, d := range view.Disks() {
			if now := d.GetIncarnation(); now != nil && !proto.Equal(seen[d.GetId()], now) {
				seen[d.GetId()] = now
				s.manager.Recheck(view.Granted(s.Node, d.GetId()))
			}
		}
	}
}
