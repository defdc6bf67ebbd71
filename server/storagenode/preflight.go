package storagenode

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/cespare/xxhash/v2"
	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/rawdisk"
	"github.com/gabion-storage/gabion/server/replica"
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

// maxDisks is how many disks the metadata service accepts from one server.
const maxDisks = 1024

// checkNewPath refuses a path that could not be a --disk beside the present disks.
func (c *Config) checkNewPath(path string, disks []replica.Report) error {
	if !filepath.IsAbs(path) || path != filepath.Clean(path) || len(path) > process.MaxText {
		return fmt.Errorf("%w: %.80q: a disk needs an absolute path of at most %d bytes", block.ErrInvalid, path, process.MaxText)
	}
	if info, err := os.Stat(path); errors.Is(err, os.ErrNotExist) || err == nil && !info.IsDir() {
		return fmt.Errorf("%w: %s: there is no such directory: mount the disk's file system there, or create it", block.ErrNotFound, path)
	}
	target, pathBytes := resolved(path), len(path)
	if within(resolved(c.Data), target) {
		return fmt.Errorf("%w: the server's --data %s is inside %s: choose another directory", block.ErrPrecondition, c.Data, path)
	}
	if within(target, resolved(c.raftDir())) {
		return fmt.Errorf("%w: %s belongs to the server's Raft log: choose another directory", block.ErrPrecondition, path)
	}
	for _, d := range disks {
		if d.Path == path {
			return nil
		}
		other := d.Path
		if d.Online { // a failed disk may hang
			other = resolved(other)
		}
		if within(target, other) || within(other, target) {
			return fmt.Errorf("%w: %s overlaps the disk at %s: choose a separate directory", block.ErrPrecondition, path, d.Path)
		}
		pathBytes += len(d.Path)
	}
	if len(disks) >= maxDisks || pathBytes > maxDiskTexts {
		return fmt.Errorf("%w: a server can have %d disks, with %d bytes of paths in total", block.ErrTooLarge, maxDisks, maxDiskTexts)
	}
	return nil
}

// resolved returns a path without symbolic links, if it exists.
func resolved(path string) string {
	target, _ := filepath.EvalSymlinks(path)
	return cmp.Or(target, path)
}

// checkMount refuses to format an empty directory whose mount seems to be missing.
func (s *diskSet) checkMount(path string) error {
	device, err := deviceOf(path)
	if err != nil || !onDevice(path+"/..", device) {
		return nil //nolint:nilerr // formatting reports the error
	}
	if slices.ContainsFunc(s.knownDevices(), func(d rawdisk.Disk) bool { return d.Path == path }) {
		return fmt.Errorf("%w: its block device is not mounted: see `gabion status`", block.ErrPrecondition)
	}
	if s.RequireMounts {
		return fmt.Errorf("%w: it is not a mount point, which --require-mounts demands: mount the disk's file system there", block.ErrPrecondition)
	}
	wasElsewhere := func(d *metapb.Disk) bool {
		fs := d.GetFileSystem()
		return d.GetRemoved() && d.GetPath() == path && strings.HasPrefix(fs, fileSystemPrefix(s.Node)) && fs != fileSystemID(s.Node, device)
	}
	if s.isSystemDevice(device) && slices.ContainsFunc(s.machine.View().Disks(), wasElsewhere) {
		return fmt.Errorf("%w: it is not a mount point, but its previous disk had another file system: mount the new disk there, or use another directory",
			block.ErrPrecondition)
	}
	return nil
}

// isSystemDevice reports whether a device has the root file system, or that of --data.
func (c *Config) isSystemDevice(device uint64) bool {
	return onDevice("/", device) || onDevice(c.Data, device)
}

// fileSystemID identifies a mounted file system in the cluster.
func fileSystemID(node string, device uint64) string {
	return fmt.Sprintf("%s%d:%d", fileSystemPrefix(node), unix.Major(device), unix.Minor(device))
}

// fileSystemPrefix stands for a node's name, which is too long to repeat for every disk.
func fileSystemPrefix(node string) string { return fmt.Sprintf("%016x/", xxhash.Sum64String(node)) }

// deviceOf returns the device number of a path's file system.
func deviceOf(path string) (uint64, error) {
	var st unix.Stat_t
	err := unix.Stat(path, &st)
	return st.Dev, err
}

func onDevice(path string, device uint64) bool {
	d, err := deviceOf(path)
	return err == nil && d == device
}

// The detected types of disks.
const (
	typeHDD  = "hdd"
	typeSSD  = "ssd"
	typeNVMe = "nvme"
)

// maxStacking bounds the depth of stacked block devices.
const maxStacking = 16

// diskType returns the type that this server reports for a disk on the given device.
func (c *Config) diskType(device uint64) string {
	if c.DiskType != "" {
		return c.DiskType
	}
	return sysfs("/sys").typeOf(device, maxStacking)
}

// sysfs is the root of a sysfs tree.
type sysfs string

// typeOf returns the type of a block device, or "" if it is unknown.
func (root sysfs) typeOf(device uint64, depth int) string {
	return root.typeAt(fmt.Sprintf("%s/dev/block/%d:%d", root, unix.Major(device), unix.Minor(device)), depth)
}

// typeAt follows a device's link down to the hardware: from a partition to its drive, from a
// device-mapper or md device to its slowest member, and from a loop device to its file.
func (root sysfs) typeAt(link string, depth int) string {
	dir, err := filepath.EvalSymlinks(link)
	if err != nil || depth == 0 {
		return ""
	}
	if attribute(dir, "partition") != "" {
		dir = filepath.Dir(dir)
	}
	if members, _ := os.ReadDir(filepath.Join(dir, "slaves")); len(members) > 0 {
		bySpeed := []string{"", typeHDD, typeSSD, typeNVMe}
		slowest := len(bySpeed) - 1
		for _, m := range members {
			slowest = min(slowest, slices.Index(bySpeed, root.typeAt(filepath.Join(dir, "slaves", m.Name()), depth-1)))
		}
		return bySpeed[slowest]
	}
	if device, err := deviceOf(attribute(dir, "loop/backing_file")); err == nil {
		if backing := root.typeOf(device, depth-1); backing != "" {
			return backing
		}
	}
	switch rotational := attribute(dir, "queue/rotational"); {
	case rotational == "1":
		return typeHDD
	case strings.HasPrefix(filepath.Base(dir), "nvme"):
		return typeNVMe
	case rotational == "0":
		return typeSSD
	}
	return ""
}

// attribute returns the value of a sysfs attribute, or "" if the device has none.
func attribute(dir, name string) string {
	b, _ := os.ReadFile(filepath.Join(dir, name))
	return strings.TrimSuffix(string(b), "\n")
}
