package service

import (
	"context"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

const (
	exportPiece = 256 << 10 // bytes in one message
	// catchUpTimeout is how long an export waits for a leader before it settles for the local state.
	catchUpTimeout = 5 * time.Second
)

// ExportMetadata implements the API.
func (s *Service) ExportMetadata(in *metapb.ExportMetadataRequest, stream grpc.ServerStreamingServer[metapb.ExportMetadataResponse]) (err error) {
	ctx := stream.Context()
	defer func() { s.audit(permitOf(ctx), in, err) }()
	voters, _ := s.consensus.Members()
	header := metadata.BackupHeader{
		Epoch: s.consensus.Epoch(), Node: s.consensus.Name(), CreatedAt: s.config.Clock().UTC(), Voters: voters,
		Confirmed: s.catchUp(ctx) == nil,
	}
	v := s.machine.View()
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
	}
	if in.GetFeatureLevel() < metadata.LevelHealth { // the CLI decodes a backup to verify it
		v = v.WithoutStamps()
	}
	return metadata.EncodeBackup(exportWriter{stream}, header, v)
}

// catchUp returns once this server has applied everything that was committed before the call.
func (s *Service) catchUp(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, catchUpTimeout)
	defer cancel()
	s.awaitLeader(ctx)
	leader, address := s.elsewhere(ctx)
	if address == "" {
		_, err := s.read(ctx)
		return err
	}
	// LookupVolume is a linearizable read that returns the log index, whatever the id.
	reply, err := s.pass(ctx, leader, address, metapb.Metadata_LookupVolume_FullMethodName, &metapb.LookupVolumeRequest{VolumeId: block.NewUUID().String()})
	if err != nil {
		return err
	}
	index := reply.(*metapb.LookupVolumeResponse).GetIndex()
	_, err = s.machine.until(ctx, func(v *metadata.View) bool { return v.Index() >= index })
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
