package storagenode

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/vfs"
)

// diskPollInterval is how often a starting server checks a disk that it waits for.
const diskPollInterval = 100 * time.Millisecond

// checkData checks that the flags fit the data directory, and discovers the cluster to join. It
// prevents an empty --data from bootstrapping a new cluster over another cluster's disks (H70).
func (i *identity) checkData(ctx context.Context) error {
	switch {
	case i.joining():
		i.WaitFor("no server of --join has answered yet")
		if err := i.enrolled(ctx, i.discoverCluster); err != nil {
			return err
		}
	case i.tlsLost:
		return i.enroll(ctx)
	case i.origin == consensus.Founded && i.Join != "" && i.epoch.IsZero(): // a recovered server keeps its flags
		return i.checkJoin(ctx, i.cluster)
	case i.origin != consensus.Blank:
		return nil
	case !i.Bootstrap:
		return fmt.Errorf("%w: --data %s is empty: create a cluster with --bootstrap, join one with --join, or give this server's previous data directory",
			block.ErrPrecondition, i.Data)
	}
	return i.checkDisks()
}

// checkDisks requires that a new server's disks are blank or belong to the cluster it joins.
func (i *identity) checkDisks() error {
	for _, path := range i.Disks {
		if err := requireDirectory(path); err != nil {
			return err
		}
		id, err := image.Probe(i.fs, path)
		switch {
		case err == nil && i.joining() && id.Cluster == i.cluster:
			if err := id.CheckEpoch(i.epoch); err != nil {
				return fmt.Errorf("disk %s: %w", path, err)
			}
		case err == nil && i.joining():
			return fmt.Errorf("%w: disk %s belongs to cluster %s, but --join %s is cluster %s: use a different disk. %s",
				block.ErrPrecondition, path, id.Cluster, i.Join, i.cluster, EraseAdvice(path))
		case err == nil:
			return fmt.Errorf("%w: disk %s belongs to cluster %s, but --data %s is empty: "+
				"a new cluster would not know the disk's volumes. Use that cluster's --data directory (restore it if it is lost), or a different disk. "+
				"After `gabion metadata recover` on another server, or if this node was reinstalled, replace --bootstrap with --join. %s",
				block.ErrPrecondition, path, id.Cluster, i.Data, EraseAdvice(path))
		case !errors.Is(err, block.ErrNotFound):
			return fmt.Errorf("disk %s: %w", path, err)
		}
	}
	return nil
}

// EraseAdvice says how to empty a mounted disk. It has no final period.
func EraseAdvice(path string) string {
	return "To start afresh, which destroys the disk's volumes, run `find " + text.ShellWord(path+"/") + " -mindepth 1 -delete` on this node"
}

func requireDirectory(disk string) error {
	if _, err := os.Stat(disk); errors.Is(err, os.ErrNotExist) {
		return fmt.Errorf("%w: --disk %s: there is no such directory: mount the disk's file system there, or create it", block.ErrNotFound, disk)
	}
	return nil
}

// InspectDisk returns a disk's identity, or reports that a server would format the directory. An
// error means that a server would refuse it. It writes nothing.
func InspectDisk(path string) (id image.Identity, blank bool, err error) {
	if err := requireDirectory(path); err != nil {
		return id, false, err
	}
	if id, err = image.Probe(vfs.OS{}, path); !errors.Is(err, block.ErrNotFound) {
		return id, false, err
	}
	_, err = image.Init(dryRun{}, path, block.ClusterID{}, block.Geometry{ExtentSize: block.DefaultExtentSize})
	if errors.Is(err, errDryRun) {
		return id, true, nil
	}
	return id, false, err
}

var errDryRun = errors.New("this is a dry run")

// dryRun is a file system that stops image.Init at its first change, which follows all its checks.
type dryRun struct{ vfs.OS }

func (dryRun) OpenDir(path string) (vfs.Dir, error) {
	dir, err := vfs.OS{}.OpenDir(path)
	return dryRunDir{dir}, err
}

type dryRunDir struct{ vfs.Dir }

func (dryRunDir) Lock() error                             { return nil } // a starting server may need the lock
func (dryRunDir) Mkdir(string) error                      { return errDryRun }
func (dryRunDir) Open(string, vfs.Flag) (vfs.File, error) { return nil, errDryRun }

func (c *Config) raftDir() string { return filepath.Join(c.Data, "raft") }

// awaitUsableDisk makes a cluster's only server wait while all its disks are still opening, and
// fail if all have failed.
func (s *diskSet) awaitUsableDisk(ctx context.Context) error {
	var opening, problems []string
	decided := wait.Until(ctx, diskPollInterval, func() bool {
		opening, problems = s.blockingDisks()
		if opening == nil || problems != nil { // only a running server retries its failed disks
			return true
		}
		s.WaitFor("disk " + opening[0] + " is not responding")
		return false
	})
	if !decided {
		return ctx.Err()
	}
	if opening == nil && problems != nil {
		return fmt.Errorf("%w: no disk can be used: %s", block.ErrUnavailable, strings.Join(problems, "; "))
	}
	return nil
}

// blockingDisks returns the paths of the opening disks and the problems of the failed ones, if a
// cluster's only server has no disk online. In a larger cluster the server still votes, and has to
// run so that its disks can be replaced.
func (s *diskSet) blockingDisks() (opening, problems []string) {
	view := s.machine.View()
	if s.Join != "" || len(view.Nodes()) > 1 {
		return nil, nil
	}
	for _, r := range s.store.Reports() {
		switch {
		case r.Online:
			return nil, nil
		case view.Disk(r.ID).GetRemoved():
		case r.Opening:
			opening = append(opening, r.Path)
		default:
			problems = append(problems, r.Problem)
		}
	}
	return opening, problems
}
