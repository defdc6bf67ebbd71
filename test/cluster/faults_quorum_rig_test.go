package cluster_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// ownDataDisk returns options that put --data on an XFS file system, which can hang or fill up.
func ownDataDisk(t *testing.T) (cluster.Options, *loopdisk.Disk) {
	t.Helper()
	needRoot(t)
	testkit.Need(t, "mkfs.xfs", "mount", "umount")
	o := cluster.Options{Dir: tempDir(t)}
	d, err := loopdisk.New(filepath.Join(o.Dir, "system"), rig.SmallestXFS)
	testkit.Check(t, err)
	t.Cleanup(func() { testkit.Check(t, d.Close()) })
	data := filepath.Join(d.Point, "data")
	testkit.Check(t, errors.Join(os.Mkdir(data, 0o700), os.Symlink(data, filepath.Join(o.Dir, "data"))))
	return o, d
}

// namedBy waits until a server's status has a cause of a kind for a node, and returns that status.
func namedBy(t *testing.T, at *cluster.Server, kind, node, text string) (status *metapb.GetStatusResponse) {
	t.Helper()
	service := api(t, at)
	defer func() {
		if t.Failed() {
			t.Log(status)
		}
	}()
	testkit.Eventually(t, time.Minute, fmt.Sprintf("the status names %s of %s: %s", kind, node, text), func() bool {
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
		defer cancel()
		status, _ = service.GetStatus(ctx, &metapb.GetStatusRequest{})
		return slices.ContainsFunc(status.GetCauses(), func(c *metapb.Cause) bool {
			return c.GetKind() == kind && c.GetObject() == "node "+node && strings.Contains(c.GetProblem(), text)
		})
	})
	return status
}

// soundQuorum waits until three voters count and every server is ready.
func soundQuorum(t *testing.T, servers []*cluster.Server) {
	t.Helper()
	service := api(t, servers[0])
	testkit.Eventually(t, 2*time.Minute, "all voters count", func() bool {
		s, _ := service.GetStatus(t.Context(), &metapb.GetStatusRequest{})
		return strings.Contains(s.GetFaultTolerance(), "3 voters in 3 racks; survives the loss of any one server")
	})
	for _, s := range servers {
		testkit.Eventually(t, time.Minute, s.Node+" is ready", func() bool {
			_, err := servers[0].CLI(t.Context(), "node", "ready", s.Node)
			return err == nil
		})
	}
}

// growLog commits about 1 MiB of events. A command that fails is not repeated.
func growLog(t *testing.T, service metapb.MetadataClient, round int) {
	t.Helper()
	var writers sync.WaitGroup
	for w := range 32 {
		writers.Go(func() {
			for i := range 32 {
				e := &metapb.Event{Type: "Filler", Node: fmt.Sprintf("n%d-%d-%d", round, w, i), Message: strings.Repeat("x", 1000)}
				ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
				_, err := service.ReportEvent(ctx, &metapb.ReportEventRequest{Event: e})
				cancel()
				if err != nil {
					t.Log(err)
					return
				}
			}
		})
	}
	writers.Wait()
}

// fillData fills the file system of --data, so that not even an empty file can be created.
func fillData(t *testing.T, d *loopdisk.Disk) (free func()) {
	t.Helper()
	crumbs := filepath.Join(d.Point, "crumbs")
	testkit.Check(t, os.Mkdir(crumbs, 0o700))
	stuff(t, d.Point)
	for i := 0; os.WriteFile(filepath.Join(crumbs, fmt.Sprint(i)), []byte{1}, 0o600) == nil; i++ {
	}
	return func() { testkit.Check(t, errors.Join(os.Remove(ballast(d.Point)), os.RemoveAll(crumbs))) }
}
