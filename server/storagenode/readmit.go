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
	return metapb.DetailOf(err, detail.Retired) != ""
}

// checkNotRetired keeps a retired directory from answering Raft's calls to its successor, which may
// have the same address. With TLS, the other servers refuse its key anyway.
func (i *identity) checkNotRetired(ctx context.Context) error {
	if i.Join == "" || i.joining() {
		return nil
	}
	directory, err := consensus.EnterEpoch(i.raftDir(), i.Node, i.cluster, i.epoch)
	if err != nil {
		return nil //nolint:nilerr // the next step reports it
	}
	ctx, cancel := context.WithTimeout(ctx, retiredCheckTimeout)
	defer cancel()
	err = i.contactEach(ctx, func(ctx context.Context, c *client.Client) error {
		_, err := c.Locate(ctx, &metapb.LocateRequest{ClusterId: i.cluster.String(), Node: i.Node, Directory: directory.String()})
		return err
	})
	if isRetired(err) {
		return err
	}
	return nil
}

// setRetiredAside makes the next start join as a reinstalled server. It keeps the retired log, and
// returns the error with which the server exits.
func (i *identity) setRetiredAside() error {
	aside := fmt.Sprintf("%s.retired-%.8s", i.raftDir(), i.process)
	if err := errors.Join(os.Rename(i.raftDir(), aside), atomicfile.SyncDir(i.Data)); err != nil {
		return fmt.Errorf("--data %s is retired, and its Raft log cannot be moved away: %w", i.Data, err)
	}
	return fmt.Errorf("%w: this data directory of node %q was retired when the node was readmitted: its Raft log has moved to %s, so start the server again",
		block.ErrPrecondition, i.Node, aside)
}

// findOwnNode notes whether this server is being readmitted. With --readmit it joins again if its
// node was removed so recently that the leader still contacts it.
func (p *controlPlane) findOwnNode(ctx context.Context, nodes []*metapb.Node) error {
	for _, n := range nodes {
		if n.GetName() == p.Node {
			p.readmitted = n.GetReadmission().GetStage() == metapb.Readmission_AWAITS_DISKS
			return nil
		}
	}
	if !p.Readmit {
		return nil
	}
	return p.identity.registerIfAbsent(ctx, p.client, p.ownNode())
}

// reopenFormerDisks finds a readmitted node's disks that --disk does not name. `gabion disk add`
// had recorded them in the lost data directory.
func (s *diskSet) reopenFormerDisks(ctx context.Context) error {
	if !s.control.readmitted {
		return nil
	}
	return apiclient.Retry(ctx, func() error {
		call, cancel := context.WithTimeout(ctx, apiclient.CallTimeout)
		defer cancel()
		r, err := s.control.client.ListDisks(call, &metapb.ListDisksRequest{})
		for _, d := range r.GetDisks() {
			if d.GetNode() == s.Node && d.GetState() != metapb.Disk_FAILED { // a failed disk may hang
				s.reopen(d)
			}
		}
		return err
	})
}

// reopen puts a disk into service if it is still at its path. It formats nothing.
func (s *diskSet) reopen(d *metapb.Disk) {
	if id, err := image.Probe(s.fs, d.GetPath()); err != nil || id.Disk.String() != d.GetId() {
		return
	}
	if _, err := s.store.Add(d.GetPath()); err != nil {
		s.log.Warn("cannot open a former disk of this node", "disk_id", d.GetId(), "path", d.GetPath(), "err", err)
	}
}
