package storagenode

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"github.com/gabion-storage/gabion/internal/atomicfile"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/detail"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/image"
)

// This file has a server's part in a readmission; see raft/metadata/NODES.md.

// retiredCheckTimeout is short, because no server answers while a whole cluster starts.
const retiredCheckTimeout = 500 * time.Millisecond

// isRetired reports whether the cluster refused this server because its data directory is retired.
func isRetired(err error) bool {
	e, ok := errors.AsType[*metapb.Error](err)
	return ok && e.Detail(detail.Retired) != ""
}

// checkNotRetired keeps a retired directory from answering Raft's calls to its successor, which may
// have the same address. With TLS, the other servers refuse its key anyway.
func (s *Server) checkNotRetired(ctx context.Context) error {
	if s.Join == "" || s.joining() {
		return nil
	}
	directory, err := consensus.EnterEpoch(s.raftDir(), s.Node, s.cluster, s.epoch)
	if err != nil {
		return nil //nolint:nilerr // the next step reports it
	}
	ctx, cancel := context.WithTimeout(ctx, retiredCheckTimeout)
	defer cancel()
	err = s.contactEach(ctx, func(ctx context.Context, c *client.Client) error {
		_, err := c.Locate(ctx, &metapb.LocateRequest{ClusterId: s.cluster.String(), Node: s.Node, Directory: directory.String()})
		return err
	})
	if isRetired(err) {
		return err
	}
	return nil
}

// setRetiredAside makes the next start join as a reinstalled server. It keeps the retired log, and
// returns the error with which the server exits.
func (s *Server) setRetiredAside() error {
	aside := fmt.Sprintf("%s.retired-%.8s", s.raftDir(), s.process)
	if err := errors.Join(os.Rename(s.raftDir(), aside), atomicfile.SyncDir(s.Data)); err != nil {
		return fmt.Errorf("--data %s is retired, and its Raft log cannot be moved away: %w", s.Data, err)
	}
	return fmt.Errorf("%w: this data directory of node %q was retired when the node was readmitted: its Raft log has moved to %s, so start the server again",
		block.ErrPrecondition, s.Node, aside)
}

// findOwnNode notes whether this server is being readmitted. With --readmit it joins again if its
// node was removed so recently that the leader still contacts it.
func (s *Server) findOwnNode(ctx context.Context, nodes []*metapb.Node) error {
	for _, n := range nodes {
		if n.GetName() == s.Node {
			s.readmitted = n.GetReadmission().GetStage() == metapb.Readmission_AWAITS_DISKS
			return nil
		}
	}
	if !s.Readmit {
		return nil
	}
	return s.registerIfAbsent(ctx, s.client, s.describe(s.consensus.Address(), s.consensus.Directory()))
}

// reopenFormerDisks finds a readmitted node's disks that --disk does not name. `gabion disk add`
// had recorded them in the lost data directory.
func (s *Server) reopenFormerDisks(ctx context.Context) error {
	if !s.readmitted {
		return nil
	}
	return apiclient.Retry(ctx, func() error {
		call, cancel := context.WithTimeout(ctx, apiclient.CallTimeout)
		defer cancel()
		r, err := s.client.ListDisks(call, &metapb.ListDisksRequest{})
		for _, d := range r.GetDisks() {
			if d.GetNode() == s.Node && d.GetState() != metapb.Disk_FAILED { // a failed disk may hang
				s.reopen(d)
			}
		}
		return err
	})
}

// reopen puts a disk into service if it is still at its path. It formats nothing.
func (s *Server) reopen(d *metapb.Disk) {
	if id, err := image.Probe(s.fs, d.GetPath()); err != nil || id.Disk.String() != d.GetId() {
		return
	}
	if _, err := s.store.Add(d.GetPath()); err != nil {
		s.log.Warn("cannot open a former disk of this node", "disk_id", d.GetId(), "path", d.GetPath(), "err", err)
	}
}
