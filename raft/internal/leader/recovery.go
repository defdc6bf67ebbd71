package leader

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/internal/inventory"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	inventoryEvery = 500 * time.Millisecond
	listingsAtOnce = 16
	// listingTimeout bounds one page of a disk's images.
	listingTimeout = 10 * time.Second
)

// Recovery takes the inventory of the disks after a quorum recovery, and opens the volumes that it
// proves. Nothing writes to the images of a closed volume, so a new leader finds the same.
type Recovery struct {
	Env
	// Term returns the current Raft term, which may change during a round.
	Term func() uint64
	// ListImages returns a page of the images on one of a node's disks.
	ListImages func(context.Context, *metapb.Node, *metapb.ListImagesRequest) (*metapb.ListImagesResponse, error)

	idleAt uint64 // the index at which a round had nothing left to do; used only by Round
	lull   Lull   // likewise

	mu    sync.Mutex
	term  uint64
	disks map[block.DiskID]listedDisk
}

// listedDisk is the outcome of listing one incarnation of a disk.
type listedDisk struct {
	incarnation *metapb.Incarnation
	images      inventory.Listing // nil if err is set
	err         error
	since       time.Time // of the first attempt
}

// Round is to be called for the rest of a recovered cluster's life, because a disk with volumes
// that the metadata lacks may join at any time.
func (r *Recovery) Round(ctx context.Context, term uint64) {
	if v := r.View(); v.Epoch() == 0 || r.lull.Lasts(r.Clock(), term, v.Index(), r.Nodes.Revision()) {
		return
	}
	listed := r.listDisks(ctx, term)
	if index := r.View().Index(); listed || index != r.idleAt {
		if r.idleAt = 0; r.commitInventory(ctx) {
			r.idleAt = index
		}
		r.lull.End()
	}
}

// listDisks lists the reachable disks that this leader has not listed yet, and reports whether
// there were any.
func (r *Recovery) listDisks(ctx context.Context, term uint64) (listed bool) {
	v := r.View()
	r.mu.Lock()
	if r.term != term {
		r.term, r.disks = term, map[block.DiskID]listedDisk{}
	}
	known := maps.Clone(r.disks)
	r.mu.Unlock()

	var group errgroup.Group
	group.SetLimit(listingsAtOnce)
	for id, d := range r.reachableDisks(v) {
		old := known[id]
		if old.images != nil && proto.Equal(old.incarnation, d.GetIncarnation()) {
			continue
		}
		if listed = true; old.err == nil {
			old.since = r.Clock()
		}
		group.Go(func() error {
			images, err := r.listDisk(ctx, v, id)
			if err != nil && old.err == nil {
				r.Log.Warn("cannot list the images of a disk; will retry", "disk_id", d.GetId(), "node", d.GetNode(), "err", err)
			}
			r.mu.Lock()
			defer r.mu.Unlock()
			r.disks[id] = listedDisk{d.GetIncarnation(), images, err, old.since}
			return nil
		})
	}
	return group.Wait() == nil && listed
}

func (r *Recovery) reachableDisks(v *metadata.View) map[block.DiskID]*metapb.Disk {
	disks := map[block.DiskID]*metapb.Disk{}
	for _, d := range v.Disks() {
		if !r.Nodes.Unreachable(v, d) {
			disks[query.DiskID(d.GetId())] = d
		}
	}
	return disks
}

func (r *Recovery) listDisk(lifetime context.Context, v *metadata.View, id block.DiskID) (inventory.Listing, error) {
	node, images := v.Node(v.Disk(id).GetNode()), inventory.Listing{}
	for in := (&metapb.ListImagesRequest{DiskId: id.String(), Epoch: v.Epoch()}); ; {
		ctx, cancel := context.WithTimeout(lifetime, listingTimeout)
		page, err := r.ListImages(ctx, node, in)
		cancel()
		if err != nil {
			return nil, err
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

// Inventory returns the listings of the disks that are reachable now. pending has the reachable
// disks that this leader may yet list, for example when their server has started.
func (r *Recovery) Inventory(v *metadata.View) (inv inventory.Inventory, pending map[string]bool) {
	reachable, term := r.reachableDisks(v), r.Term()
	inv, pending = inventory.Inventory{}, map[string]bool{}
	r.mu.Lock()
	defer r.mu.Unlock()
	for id, d := range reachable {
		switch l, ok := r.disks[id]; {
		case !ok || r.term != term || !proto.Equal(l.incarnation, d.GetIncarnation()):
			pending[d.GetId()] = true
		case l.err == nil:
			inv[id] = l.images
		case r.Clock().Sub(l.since) < listingTimeout:
			pending[d.GetId()] = true
		}
	}
	return inv, pending
}

// commitInventory adopts the volumes that only the disks know, and opens those that they prove. It
// reports whether nothing more can be done before the state changes.
func (r *Recovery) commitInventory(ctx context.Context) (done bool) {
	v := r.View()
	inv, pending := r.Inventory(v)
	done = true
	for _, stranger := range inv.Strangers(v) {
		if stranger.Adopt != nil {
			done = r.commit(ctx, stranger.Adopt) && done
		}
	}
	if len(pending) > 0 { // any of them may have a newer record
		return false
	}
	v = r.View()
	for _, vol := range v.Closed("", 0) {
		switch a := inv.Assess(v, query.ID(vol.GetId())); a.GetState() {
		case metapb.ClosedVolume_PROVEN:
			done = r.commit(ctx, a.Open) && done
		case metapb.ClosedVolume_WAITING: // a listed disk may return without a change of state
			done = done && !r.anyListed(a.GetMissingDisks())
		}
	}
	return done
}

// anyListed reports whether this leader has listed one of the disks at some time.
func (r *Recovery) anyListed(disks []string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.ContainsFunc(disks, func(disk string) bool { return r.disks[query.DiskID(disk)].images != nil })
}

// commit reports whether the command needs no retry.
func (r *Recovery) commit(lifetime context.Context, c *metapb.RecoveryCommand) bool {
	ctx, cancel := context.WithTimeout(lifetime, commitTimeout)
	defer cancel()
	result, err := r.Propose(ctx, &metapb.Command{Kind: &metapb.Command_Recovery{Recovery: c}})
	if err != nil && lifetime.Err() == nil {
		r.Log.Warn("cannot record what the disks show of a volume", "volume_id", c.GetVolumeId(), "err", err)
	}
	return err == nil || result.Err != nil
}
