package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/bench/internal/peer"
	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
	"github.com/gabion-storage/gabion/internal/testkit/slowdisk"
)

const (
	// sparseDiskSize is so large that no peer is short of space. Only written blocks take memory.
	sparseDiskSize = 2 << 40
	// stateDiskSize holds the metadata and logs of all servers, if disks are written in advance.
	stateDiskSize = 512 * mib
)

// storage is the file systems of a run. There are three kinds:
//
//   - directories on a real file system;
//   - in memory, a sparse XFS for each disk of each peer;
//   - with sharedSize, one XFS per replica for all peers, in memory or in a file. It is written once
//     in advance and never trimmed, so that no round pays for the first touch of a page or block.
type storage struct {
	dir        string // for the servers' state; on the same kind of storage as the disks
	inMemory   bool
	sharedSize int64
	shared     []string      // the shared file systems, by replica
	flushTime  time.Duration // of the disks, but not of dir; needs inMemory
	noCache    bool          // the devices report no volatile cache
	mounts     []mount
}

// mount is a mounted file system.
type mount struct {
	path         string
	slow         *slowdisk.File // its image, if flushes are slow
	restoreCache func() error   // of its device, or nil
}

// openStorage prepares the storage that c asks for in dir. The caller must close it, also after an
// error.
func openStorage(ctx context.Context, c config, dir string) (*storage, error) {
	s := &storage{dir: dir, inMemory: c.diskKind() == memoryDisks, sharedSize: c.diskSize, flushTime: c.flushTime, noCache: c.noCache}
	if !s.inMemory {
		return s, nil
	}
	return s, s.mount(ctx, dir, min(s.sharedSize, stateDiskSize), 0)
}

func (s *storage) sparse() bool { return s.inMemory && s.sharedSize == 0 }

// sharedDisk returns the file system of a replica, and mounts it on first use.
func (s *storage) sharedDisk(ctx context.Context, replica int) (string, error) {
	if replica == len(s.shared) {
		path := filepath.Join(s.dir, fmt.Sprint("shared", replica+1))
		if err := s.mount(ctx, path, s.sharedSize, s.flushTime); err != nil {
			return "", err
		}
		s.shared = append(s.shared, path)
	}
	return s.shared[replica], nil
}

// mount mounts a new XFS. It writes all size bytes first; a size of 0 makes it sparse.
func (s *storage) mount(ctx context.Context, path string, size int64, flushTime time.Duration) (err error) {
	if !s.inMemory {
		if err := s.mountImage(ctx, path+".img", path, size, 0); err != nil {
			return err
		}
		// Without direct I/O, the loop device would read its file from the page cache.
		return peer.Run(ctx, "losetup", "--direct-io=on", deviceOf(path))
	}
	// /dev/shm is often limited to half of the memory, so the image gets a tmpfs without a limit.
	memory, err := os.MkdirTemp("", "gabion-bench-")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.Remove(memory)) }()
	if err := unix.Mount("gabion-bench", memory, "tmpfs", 0, "size=0,mode=700"); err != nil {
		return fmt.Errorf("mounting a tmpfs: %w", err)
	}
	defer func() { err = errors.Join(err, unix.Unmount(memory, unix.MNT_DETACH)) }() // the loop device keeps it alive
	return s.mountImage(ctx, filepath.Join(memory, "image"), path, size, flushTime)
}

func (s *storage) mountImage(ctx context.Context, file, path string, size int64, flushTime time.Duration) error {
	err := errors.Join(formatImage(ctx, file, size), os.MkdirAll(path, 0o700))
	m := mount{path: path}
	if err == nil && flushTime > 0 {
		m.slow, err = slowdisk.Cover(file, slowdisk.Flush{Time: flushTime})
	}
	if err != nil {
		return err
	}
	// An interrupt must not leave it open whether the file system is mounted.
	if err := peer.Run(context.WithoutCancel(ctx), "mount", "-o", "loop,noatime", file, path); err != nil {
		return errors.Join(err, m.uncover())
	}
	if s.noCache {
		m.restoreCache, err = loopdisk.WriteThrough(deviceOf(path))
	} else { // a loop device keeps the setting of its previous user
		err = os.WriteFile(filepath.Join("/sys/block", filepath.Base(deviceOf(path)), "queue/write_cache"), []byte("write back"), 0)
	}
	s.mounts = append(s.mounts, m)
	return err
}

func deviceOf(mountPoint string) string {
	return peer.FirstLine("findmnt", "--noheadings", "--output=SOURCE", "--mountpoint", mountPoint)
}

func formatImage(ctx context.Context, file string, size int64) error {
	image, err := os.Create(file)
	if err != nil {
		return err
	}
	if size == 0 {
		err = image.Truncate(sparseDiskSize)
	}
	zeros := make([]byte, mib)
	for written := int64(0); written < size && err == nil; written += mib {
		_, err = image.Write(zeros)
		err = errors.Join(err, context.Cause(ctx))
	}
	if err := errors.Join(err, image.Sync(), image.Close()); err != nil {
		return err
	}
	// -K keeps the written pages. The default log of a sparse disk would take 1 GiB of memory.
	return peer.Run(ctx, "mkfs.xfs", "-q", "-K", "-m", "rmapbt=0", "-l", "size=64m", file)
}

func (m mount) uncover() error {
	if m.slow == nil {
		return nil
	}
	return m.slow.Close()
}

func (s *storage) unmount(path string) error {
	i := slices.IndexFunc(s.mounts, func(m mount) bool { return m.path == path })
	m := s.mounts[i]
	s.mounts = slices.Delete(s.mounts, i, i+1)
	var err error
	if m.restoreCache != nil {
		err = m.restoreCache()
	}
	return errors.Join(err, peer.Run(context.Background(), "umount", path), m.uncover())
}

func (s *storage) close() (err error) {
	for len(s.mounts) > 0 {
		err = errors.Join(err, s.unmount(s.mounts[len(s.mounts)-1].path))
	}
	return err
}
