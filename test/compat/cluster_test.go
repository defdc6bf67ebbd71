package compat

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"golang.org/x/sync/errgroup"

	"github.com/gabion-storage/gabion/csi/mount/mounttest"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// testCluster is the servers n1, n2 and n3 in the racks r1, r2 and r3, created by a release.
type testCluster struct {
	released *build
	cli      *build // released, until an old release is upgraded
	servers  []*cluster.Server
	api      *client.Client
}

func newCluster(t *testing.T, released *build, bootstrapFlags ...string) *testCluster {
	return newClusterOf(t, released, rig.Spec{BootstrapFlags: bootstrapFlags})
}

// newClusterOf is newCluster with other servers or disks.
func newClusterOf(t *testing.T, released *build, spec rig.Spec) *testCluster {
	mounttest.Need(t)
	spec.Binary, spec.Flags = released.binary.get(t), append(targetFlags(t, released), spec.Flags...)
	spec.DetectsType = true
	c := &testCluster{released: released, cli: released, servers: rig.Start(t, spec).Servers}
	var err error
	c.api, err = client.Dial(c.addresses())
	testkit.Check(t, err)
	t.Cleanup(func() { c.api.Close() })
	c.waitReady(t)
	return c
}

// serverTarget is the servers' backup target, a directory. Only releases with standbys get it.
const serverTarget = "offsite"

// targetFlags returns the server flags that define a new serverTarget.
func targetFlags(t *testing.T, released *build) []string {
	if released.lacks(t, "standby create") {
		return nil
	}
	file := filepath.Join(tempDir(t), "targets.yaml")
	testkit.Check(t, os.WriteFile(file, fmt.Appendf(nil, "targets: {%s: {url: %s, init: true}}", serverTarget, tempDir(t)), 0o600))
	return []string{"--backup-targets", file}
}

// tempDir is shorter than t.TempDir: the path of a UNIX socket has at most 107 bytes.
func tempDir(t *testing.T) string {
	dir, err := os.MkdirTemp("", "")
	testkit.Check(t, err)
	t.Cleanup(func() { os.RemoveAll(dir) })
	return dir
}

// bounded is the context of one call.
func bounded(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), timeout)
	t.Cleanup(cancel)
	return ctx
}

func (c *testCluster) addresses() (all []string) {
	for _, s := range c.servers {
		all = append(all, s.MetadataAddress())
	}
	return all
}

// cliOf runs the CLI of a build against n1, whichever build n1 runs.
func (c *testCluster) cliOf(t *testing.T, b *build) *cluster.Server {
	return &cluster.Server{Options: cluster.Options{Binary: b.binary.get(t)}, Ports: c.servers[0].Ports}
}

// try runs a command of the cluster's CLI.
func (c *testCluster) try(t *testing.T, args ...string) error {
	_, err := c.cliOf(t, c.cli).CLI(bounded(t), args...)
	return err
}

// releasedCLI is try for a command that must succeed. It returns the output.
func (c *testCluster) releasedCLI(t *testing.T, args ...string) string {
	t.Helper()
	out, err := c.cliOf(t, c.cli).CLI(bounded(t), append(args, "--timeout", timeout.String())...)
	testkit.Check(t, err)
	return out
}

// waitReady waits for the manual's condition for stopping the next server, and for three voters.
func (c *testCluster) waitReady(t *testing.T) {
	t.Helper()
	testkit.Succeeds(t, timeout, func() error {
		status, err := c.api.GetStatus(bounded(t), &metapb.GetStatusRequest{})
		if err == nil && len(status.GetVoters()) < len(c.servers) {
			return fmt.Errorf("the voters are %v", status.GetVoters())
		}
		return err
	})
	for _, s := range c.servers {
		testkit.Succeeds(t, timeout, func() error { return c.try(t, "node", "ready", s.Node) })
	}
}

// upgrade follows the manual: SIGTERM, the new binary with the same flags, `gabion node ready`.
func (c *testCluster) upgrade(t *testing.T, s *cluster.Server) {
	t.Helper()
	t.Log("upgrading", s.Node)
	testkit.Check(t, s.Stop())
	c.startCurrent(t, s)
	c.waitReady(t)
}

// stopAndUpgrade follows the manual for a full stop. Some servers may have stopped already.
func (c *testCluster) stopAndUpgrade(t *testing.T) {
	t.Helper()
	stopAll(t, c.servers)
	c.startCurrent(t, c.servers...)
	c.waitCurrentLevel(t)
	c.waitReady(t)
}

func stopAll(t *testing.T, servers []*cluster.Server) {
	t.Helper()
	var stops errgroup.Group
	for _, s := range servers {
		select {
		case <-s.Exited():
		default:
			stops.Go(s.Stop)
		}
	}
	testkit.Check(t, stops.Wait())
}

// startCurrent starts stopped servers from the current build, and waits until the cluster agrees.
func (c *testCluster) startCurrent(t *testing.T, servers ...*cluster.Server) {
	t.Helper()
	if c.released != newest {
		c.cli = current
	}
	for _, s := range servers {
		s.Binary = current.binary.get(t)
		if i := slices.Index(s.Flags, "--initial-delete-retention"); i >= 0 { // a step of the upgrade; the cluster keeps the value
			s.Flags = slices.Concat(s.Flags[:i], s.Flags[i+2:])
		}
		testkit.Check(t, s.Launch())
	}
	for _, s := range servers {
		testkit.Check(t, s.WaitReady(t.Context()))
		testkit.Succeeds(t, timeout, func() error {
			r, err := c.api.ListNodes(bounded(t), &metapb.ListNodesRequest{})
			if err == nil && !slices.ContainsFunc(r.GetNodes(), func(n *metapb.Node) bool { return n.GetName() == s.Node && n.GetVersion() == current.name }) {
				return fmt.Errorf("%s has not registered its new version", s.Node)
			}
			return err
		})
	}
}

// level returns the cluster's feature level.
func (c *testCluster) level(t *testing.T) uint32 {
	t.Helper()
	status, err := c.api.GetStatus(bounded(t), &metapb.GetStatusRequest{})
	testkit.Check(t, err)
	return status.GetFeatureLevel()
}

// waitCurrentLevel waits until a fully upgraded cluster has enabled the newest features.
func (c *testCluster) waitCurrentLevel(t *testing.T) {
	t.Helper()
	c.waitLevel(t, metadata.Level)
}

func (c *testCluster) waitLevel(t *testing.T, want uint32) {
	t.Helper()
	testkit.Succeeds(t, timeout, func() error {
		status, err := c.api.GetStatus(bounded(t), &metapb.GetStatusRequest{})
		if level := status.GetFeatureLevel(); err == nil && level != want {
			return fmt.Errorf("the feature level is %d, want %d", level, want)
		}
		return err
	})
}

func scrape(t *testing.T, s *cluster.Server) string {
	t.Helper()
	_, text, err := s.Get(bounded(t), "/metrics")
	testkit.Check(t, err)
	return text
}
