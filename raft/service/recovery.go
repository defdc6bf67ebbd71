package service

import (
	"context"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/internal/access"
	"github.com/gabion-storage/gabion/raft/internal/diagnosis"
	"github.com/gabion-storage/gabion/raft/internal/inventory"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// recoveryAPI exports the metadata, and lets an operator accept a loss.
type recoveryAPI struct{ *env }

const (
	closedPerPage = 100
	maxStrays     = 100
)

// GetRecovery implements the API.
func (s *recoveryAPI) GetRecovery(ctx context.Context, in *metapb.GetRecoveryRequest) (*metapb.GetRecoveryResponse, error) {
	v, err := s.store.cluster(ctx)
	if err != nil {
		return nil, err
	}
	out := &metapb.GetRecoveryResponse{Epoch: v.Epoch()}
	inv, pending := s.leader.Recovery.Inventory(v)
	for _, vol := range v.Closed(in.GetAfter(), closedPerPage+1) {
		if out.More = len(out.Volumes) == closedPerPage; out.More {
			break
		}
		c := inv.Assess(v, query.ID(vol.GetId())).ClosedVolume
		c.Problem, c.Remedy = diagnosis.ExplainClosed(v, c, len(pending))
		out.Volumes = append(out.Volumes, c)
	}
	strangers := inv.Strangers(v)
	for _, stranger := range strangers[:min(len(strangers), maxStrays)] {
		out.Strays = append(out.Strays, stranger.Stray)
	}
	return out, nil
}

// AcceptLoss implements the API.
func (s *recoveryAPI) AcceptLoss(ctx context.Context, in *metapb.AcceptLossRequest) (*metapb.AcceptLossResponse, error) {
	v, vol, id, err := s.store.readVolumeByID(ctx, in.GetVolumeId())
	if err != nil || vol.GetRecovery() == nil {
		return &metapb.AcceptLossResponse{}, err
	}
	inv, pending := s.leader.Recovery.Inventory(v)
	if len(pending) > 0 {
		return nil, fmt.Errorf("%w: the leader is still listing %s: try again", block.ErrUnavailable, text.Count(len(pending), "disk"))
	}
	a := inv.Assess(v, id)
	if a.GetVersion() != in.GetVersion() || a.GetState() != in.GetState() {
		return nil, fmt.Errorf("%w: the recovery of volume %q has changed: check `gabion recovery status` again", block.ErrStale, vol.GetName())
	}
	discard, err := disksToDiscard(a, inv, in.GetDisks())
	if err != nil {
		return nil, err
	}
	if a = inv.Assess(v, id, discard...); a.Open == nil {
		return nil, fmt.Errorf("%w: no remaining disk has data of volume %q: bring its disks back, or delete it", block.ErrPrecondition, vol.GetName())
	}
	_, err = s.store.propose(ctx, &metapb.Command{Kind: &metapb.Command_Recovery{Recovery: a.Open}})
	return &metapb.AcceptLossResponse{}, err
}

// disksToDiscard checks that an operator named every missing disk, and returns the other named
// ones. Those are allowed only if no record says which replicas are the newest.
func disksToDiscard(a inventory.Assessment, inv inventory.Inventory, named []string) (discard []block.DiskID, err error) {
	for _, disk := range a.GetMissingDisks() {
		if !slices.Contains(named, disk) {
			return nil, fmt.Errorf("%w: disk %s may hold data of volume %q and is not inventoried: bring it back, or give it up with --disk",
				block.ErrPrecondition, disk, a.GetName())
		}
	}
	for _, disk := range named {
		id, err := block.ParseUUID(disk)
		switch listed := inv[block.DiskID{UUID: id}] != nil; {
		case err != nil:
			return nil, fmt.Errorf("disk id: %w", err)
		case slices.Contains(a.GetMissingDisks(), disk):
		case !listed:
			return nil, fmt.Errorf("%w: volume %q does not wait for disk %s", block.ErrInvalid, a.GetName(), disk)
		case a.Recorded:
			return nil, fmt.Errorf("%w: disk %s is inventoried, so volume %q need not give it up", block.ErrPrecondition, disk, a.GetName())
		default:
			discard = append(discard, block.DiskID{UUID: id})
		}
	}
	return discard, nil
}

// DeclareLost implements the API. Only an operator can give up the last in-sync replica, and only
// while it is unreachable.
func (s *recoveryAPI) DeclareLost(ctx context.Context, in *metapb.DeclareLostRequest) (*metapb.Volume, error) {
	v, vol, id, err := s.store.readVolume(ctx, in.GetVolume())
	if err != nil {
		return nil, err
	}
	reachable := func(disk string) bool {
		return !s.nodes.Failed(v, disk) && s.prober.Answers(ctx, v, query.Disk(v, disk).GetNode())
	}
	replicas := v.Replicas(id)
	for _, disk := range in.GetDisks() {
		if !slices.ContainsFunc(replicas, func(m *metapb.Replica) bool { return m.GetDiskId() == disk }) {
			return nil, fmt.Errorf("%w: disk %.80s holds no replica of volume %q", block.ErrInvalid, disk, vol.GetName())
		}
		if query.Disk(v, disk) != nil && !reachable(disk) {
			return nil, fmt.Errorf("%w: disk %s has failed or is unreachable, so its replica of volume %q cannot be kept: bring it back, or choose another replica", block.ErrPrecondition, disk, vol.GetName())
		}
	}
	lost := false
	for group, disks := range query.InSyncDisks(v, id, reachable) {
		lost = lost || len(disks) == 0
		if len(disks) > 0 && !slices.ContainsFunc(disks, func(d string) bool { return slices.Contains(in.GetDisks(), d) }) && len(in.GetDisks()) > 0 {
			return nil, fmt.Errorf("%w: disk %s has a reachable in-sync replica of extent group %d of volume %q: include it in the replicas to keep", block.ErrPrecondition, disks[0], group, vol.GetName())
		}
	}
	if !lost {
		return nil, fmt.Errorf("%w: every part of volume %q has a reachable in-sync replica: no data is lost", block.ErrPrecondition, vol.GetName())
	}
	return s.store.proposeVolume(ctx, &metapb.Command{Kind: &metapb.Command_DeclareLost{DeclareLost: &metapb.DeclareLost{
		VolumeId: id.String(), Version: in.GetVersion(), Disks: in.GetDisks(),
	}}})
}

const (
	exportPiece = 256 << 10 // bytes in one message
	// catchUpTimeout is how long an export waits for a leader before it uses the local state.
	catchUpTimeout = 5 * time.Second
)

// ExportMetadata implements the API.
func (s *recoveryAPI) ExportMetadata(in *metapb.ExportMetadataRequest, stream grpc.ServerStreamingServer[metapb.ExportMetadataResponse]) (err error) {
	ctx := stream.Context()
	defer func() { s.gate.Audit(access.CallOf(ctx), in, err) }()
	voters, _ := s.consensus.Members()
	header := metadata.BackupHeader{
		Epoch: s.consensus.Epoch(), Node: s.consensus.Name(), CreatedAt: s.clock().UTC(), Voters: voters,
		Confirmed: s.catchUp(ctx) == nil,
	}
	v := s.store.view()
	if !header.Confirmed && !s.consensus.Replayed() { // without a leader, a restarted server does not apply its log
		machine := NewMachine()
		committed, err := s.consensus.ReplayInto(machine)
		if err != nil {
			return err
		}
		v = machine.View().WithoutTombstonesAfter(committed)
	}
	if v.Cluster() == nil {
		return fmt.Errorf("%w: node %q has no metadata yet: ask another server", block.ErrUnavailable, header.Node)
	} else if in.GetFeatureLevel() < metadata.Level { // the CLI decodes a backup to verify it
		v = v.AtOldestLevel()
	}
	return metadata.EncodeBackup(exportWriter{stream}, header, v)
}

// catchUp returns once this server has applied everything that was committed before the call.
func (s *recoveryAPI) catchUp(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, catchUpTimeout)
	defer cancel()
	s.peers.awaitLeader(ctx)
	leader, address := s.peers.remoteLeader(ctx)
	if address == "" {
		_, err := s.store.read(ctx)
		return err
	}
	// LookupVolume is a linearizable read that returns the log index, whatever the id.
	reply, err := s.peers.forwardTo(ctx, leader, address, metapb.Metadata_LookupVolume_FullMethodName, &metapb.LookupVolumeRequest{VolumeId: block.NewUUID().String()})
	if err != nil {
		return err
	}
	index := reply.(*metapb.LookupVolumeResponse).GetIndex()
	_, err = s.store.machine.until(ctx, func(v *metadata.View) bool { return v.Index() >= index })
	return err
}

// exportWriter sends what is written to it as messages of bounded size.
type exportWriter struct {
	stream grpc.ServerStreamingServer[metapb.ExportMetadataResponse]
}

func (w exportWriter) Write(p []byte) (n int, err error) {
	for piece := range slices.Chunk(p, exportPiece) {
		if err := w.stream.Send(&metapb.ExportMetadataResponse{Data: slices.Clone(piece)}); err != nil {
			return n, err
		}
		n += len(piece)
	}
	return n, nil
}
