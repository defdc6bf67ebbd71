package service

import (
	"context"
	"fmt"
	"maps"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/raft/internal/inventory"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

const (
	inventoryEvery = 500 * time.Millisecond
	listingsAtOnce = 16
	// listingTimeout bounds one page of a disk's images.
	listingTimeout = 10 * time.Second
)

// stocktaking is the leader's inventory of the disks after a quorum recovery. It is not replicated:
// nothing writes to the images of a closed volume, so a new leader finds the same.
type stocktaking struct {
	mu    sync.Mutex
	term  uint64
	disks map[block.DiskID]listedDisk

	settled uint64 // the index at which a round had nothing left to do; used by one goroutine
}

// listedDisk is the outcome of listing one incarnation of a disk.
type listedDisk struct {
	incarnation *metapb.Incarnation
	images      inventory.Listing // nil if err is set
	err         error
	since       time.Time // of the first attempt
}

// ListImages implements the API, for the disks of this server.
func (s *Service) ListImages(ctx context.Context, in *metapb.ListImagesRequest) (*metapb.ListImagesResponse, error) {
	if s.config.ListImages == nil {
		return nil, fmt.Errorf("%w: this server cannot have disks", block.ErrPrecondition)
	}
	if epoch := s.machine.View().Epoch(); epoch != in.GetEpoch() {
		return nil, fmt.Errorf("%w: this server's state is of metadata epoch %d, not %d", block.ErrUnavailable, epoch, in.GetEpoch())
	}
	return s.config.ListImages(ctx, in)
}

// takeInventory runs for the rest of a recovered cluster's life, because a disk with volumes that
// the metadata lacks may join at any time.
func (s *Service) takeInventory() {
	s.whileLeading(inventoryEvery, func(term uint64) {
		if s.machine.View().Epoch() == 0 {
			return
		}
		listed := s.listDisks(term)
		if index := s.machine.View().Index(); listed || index != s.stock.settled {
			if s.stock.settled = 0; s.commitInventory() {
				s.stock.settled = index
			}
		}
	})
}

// listDisks lists the reachable disks that this leader has not listed yet, and reports whether there
// were any.
func (s *Service) listDisks(term uint64) (listed bool) {
	v := s.machine.View()
	s.stock.mu.Lock()
	if s.stock.term != term {
		s.stock.term, s.stock.disks = term, map[block.DiskID]listedDisk{}
	}
	known := maps.Clone(s.stock.disks)
	s.stock.mu.Unlock()

	var group errgroup.Group
	group.SetLimit(listingsAtOnce)
	for id, d := range s.reachableDisks(v) {
		old := known[id]
		if old.images != nil && proto.Equal(old.incarnation, d.GetIncarnation()) {
			continue
		}
		if listed = true; old.err == nil {
			old.since = s.config.Clock()
		}
		group.Go(func() error {
			images, err := s.listDisk(v, id)
			if err != nil && old.err == nil {
				s.log.Warn("cannot list the images of a disk; will retry", "disk_id", d.GetId(), "node", d.GetNode(), "err", err)
			}
			s.stock.mu.Lock()
			defer s.stock.mu.Unlock()
			s.stock.disks[id] = listedDisk{d.GetIncarnation(), images, err, old.since}
			return nil
		})
	}
	return group.Wait() == nil && listed
}

func (s *Service) reachableDisks(v *metadata.View) map[block.DiskID]*metapb.Disk {
	disks := map[block.DiskID]*metapb.Disk{}
	for _, d := range v.Disks() {
		if id, err := block.ParseUUID(d.GetId()); err == nil && !s.unreachable(v, d) {
			disks[block.DiskID{UUID: id}] = d
		}
	}
	return disks
}

func (s *Service) listDisk(v *metadata.View, id block.DiskID) (inventory.Listing, error) {
	conn, err := s.forward.conn(v.Node(v.Disk(id).GetNode()).GetMetadataAddress())
	if err != nil {
		return nil, err
	}
	images := inventory.Listing{}
	for in := (&metapb.ListImagesRequest{DiskId: id.String(), Epoch: v.Epoch()}); ; {
		ctx, cancel := context.WithTimeout(s.life, listingTimeout)
		page, err := metapb.NewMetadataClient(conn).ListImages(ctx, in)
		cancel()
		if err != nil {
			return nil, metapb.FromStatus(err)
		}
		for _, found := range page.GetImages() {
			if err := images.Add(id, found); err != nil {
				return nil, err
			}
		}
		if in.After = page.GetNext(); in.After == "" {
			return images, nil
		}
	}
}

// inventory returns the listings of the disks that are reachable now. pending has the reachable
// disks that this leader may yet list, for example when their server has started.
func (s *Service) inventory(v *metadata.View) (inv inventory.Inventory, pending map[string]bool) {
	state, _ := s.consensus.Leadership()
	reachable := s.reachableDisks(v)
	inv, pending = inventory.Inventory{}, map[string]bool{}
	s.stock.mu.Lock()
	defer s.stock.mu.Unlock()
	for id, d := range reachable {
		switch l, ok := s.stock.disks[id]; {
		case !ok || s.stock.term != state.Term || !proto.Equal(l.incarnation, d.GetIncarnation()):
			pending[d.GetId()] = true
		case l.err == nil:
			inv[id] = l.images
		case s.config.Clock().Sub(l.since) < listingTimeout:
			pending[d.GetId()] = true
		}
	}
	return inv, pending
}

// commitInventory adopts the volumes that only the disks know, and opens those that they prove. It
// reports whether nothing more can be done before the state changes.
func (s *Service) commitInventory() (settled bool) {
	v := s.machine.View()
	inv, pending := s.inventory(v)
	settled = true
	for _, stranger := range inv.Strangers(v) {
		if stranger.Adopt != nil {
			settled = s.commitRecovery(stranger.Adopt) && settled
		}
	}
	if len(pending) > 0 { // any of them may have a newer record
		return false
	}
	v = s.machine.View()
	for _, vol := range v.Closed("", 0) {
		switch a := assess(v, inv, vol); a.GetState() {
		case metapb.ClosedVolume_PROVEN:
			settled = s.commitRecovery(a.Open) && settled
		case metapb.ClosedVolume_WAITING: // a listed disk may return without a change of state
			settled = settled && !s.anyListed(a.GetMissingDisks())
		}
	}
	return settled
}

// anyListed reports whether this leader has listed one of the disks at some time.
func (s *Service) anyListed(disks []string) bool {
	s.stock.mu.Lock()
	defer s.stock.mu.Unlock()
	for _, text := range disks {
		if id, err := block.ParseUUID(text); err == nil && s.stock.disks[block.DiskID{UUID: id}].images != nil {
			return true
		}
	}
	return false
}

func assess(v *metadata.View, inv inventory.Inventory, vol *metapb.Volume, discard ...block.DiskID) inventory.Assessment {
	id, _ := block.ParseUUID(vol.GetId()) // the state holds only valid ids
	return inv.Assess(v, block.VolumeID{UUID: id}, discard...)
}

// commitRecovery reports whether the command needs no retry.
func (s *Service) commitRecovery(c *metapb.RecoveryCommand) bool {
	ctx, cancel := context.WithTimeout(s.life, defaultDeadline)
	defer cancel()
	r, err := s.propose(ctx, &metapb.Command{Kind: &metapb.Command_Recovery{Recovery: c}})
	if err != nil && s.life.Err() == nil {
		s.log.Warn("cannot record what the disks show of a volume", "volume_id", c.GetVolumeId(), "err", err)
	}
	return err == nil || r.Err != nil
}
