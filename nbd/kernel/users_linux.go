package kernel

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/child"
	"github.com/gabion-storage/gabion/internal/mountinfo"
	"github.com/gabion-storage/gabion/internal/tool"
	"github.com/gabion-storage/gabion/internal/wait"
)

// Users implements Kernel. It sees the mounts of this namespace, and the processes whose
// descriptors it is permitted to inspect.
func (l *Linux) Users(index int) (Users, error) {
	n, err := l.Node(index)
	if errors.Is(err, block.ErrNotFound) {
		n.Index = index // its device node may still be bound somewhere
	} else if err != nil {
		return Users{}, err
	}
	mounts, err := mountinfo.Read(filepath.Join(l.proc, "self/mountinfo"))
	if err != nil && !errors.Is(err, mountinfo.ErrMalformed) { // an unrelated line must not prevent a detach
		return Users{}, fmt.Errorf("%w: reading the mount table: %w", block.ErrUnavailable, err)
	}
	u := Users{Mounts: mountsOf(mounts, n)}
	if n.Major == 0 {
		return u, nil
	}
	d := l.device(index)
	if u.Holders = d.list("holders"); d.err != nil {
		return Users{}, fmt.Errorf("%w: listing the holders of nbd%d: %w", block.ErrUnavailable, index, d.err)
	}
	u.Openers = l.openers(n)
	return u, nil
}

// mountsOf returns the mount points of a device's file system and, for raw block volumes, of its
// node. A bound node outlives its device and would open the next device with the same number.
func mountsOf(mounts []mountinfo.Mount, n Node) []string {
	var points []string
	for _, m := range mounts {
		name := filepath.Base(strings.TrimSuffix(m.Root, "//deleted"))
		fileSystem := n.Major != 0 && m.Major == n.Major && m.Minor == n.Minor
		node := (m.Type == "devtmpfs" || m.Type == "tmpfs") && name == devicePrefix+strconv.Itoa(n.Index)
		if fileSystem || node {
			points = append(points, m.Point)
		}
	}
	return points
}

// openers finds the processes that have the device open.
func (l *Linux) openers(n Node) []string {
	var found []string
	processes, _ := os.ReadDir(l.proc)
	for _, p := range processes {
		if pid, err := strconv.Atoi(p.Name()); err != nil || pid == os.Getpid() || child.IsWorker(pid) {
			continue
		}
		dir := filepath.Join(l.proc, p.Name(), "fd")
		fds, _ := os.ReadDir(dir)
		for _, fd := range fds {
			if opens(filepath.Join(dir, fd.Name()), n) {
				comm, _ := os.ReadFile(filepath.Join(l.proc, p.Name(), "comm"))
				found = append(found, fmt.Sprintf("process %s (%s)", p.Name(), strings.TrimSpace(string(comm))))
				break
			}
		}
	}
	return found
}

// opens reports whether a descriptor refers to the device. It never waits for a file server: it
// skips descriptors without a path and accepts cached attributes.
func opens(fd string, n Node) bool {
	target, err := os.Readlink(fd)
	if err != nil || !strings.HasPrefix(target, "/") {
		return false
	}
	var st unix.Statx_t
	err = unix.Statx(unix.AT_FDCWD, fd, unix.AT_STATX_DONT_SYNC, unix.STATX_TYPE, &st)
	return err == nil && st.Mode&unix.S_IFMT == unix.S_IFBLK && st.Rdev_major == n.Major && st.Rdev_minor == n.Minor
}

// Claim implements Kernel.
func (l *Linux) Claim(ctx context.Context, index int) (release func(), err error) {
	if release, err = l.open(ctx, opening{Index: index, Exclusive: true}); err != nil {
		return nil, err
	}
	if err := l.writeBack(ctx, index); err != nil {
		release()
		return nil, err
	}
	return release, nil
}

// writeBack flushes a device's page cache. A loop device that is being detached from it is already
// invisible and holds no claim while its last pages are still being written. A child process waits
// for them and outlives ctx, because a process that waits for a device cannot be killed. With an
// empty cache this needs no server.
func (l *Linux) writeBack(ctx context.Context, index int) error {
	var err error
	path := filepath.Join(l.dev, devicePrefix+strconv.Itoa(index))
	flush := tool.Command{Program: "blockdev", Args: []string{"--flushbufs", path}}
	if !wait.For(ctx, func() { _, err = flush.Run() }) {
		return fmt.Errorf("%w: the page cache of nbd%d is still being written: %w", block.ErrUnavailable, index, ctx.Err())
	}
	if err != nil {
		return fmt.Errorf("%w: blockdev (util-linux) cannot write back the page cache of nbd%d: %w", block.ErrUnavailable, index, err)
	}
	return nil
}
