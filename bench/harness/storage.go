package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/bench/internal/peer"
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
	shared     []string // the shared file systems, by replica
	mounts     []string
}

// openStorage prepares the storage that c asks for in dir. The caller must close it, also after an
// error.
func openStorage(ctx context.Context, c config, dir string) (*storage, error) {
	s := &storage{dir: dir, inMemory: c.diskKind() == memoryDisks, sharedSize: c.diskSize}
	if !s.inMemory {
		return s, nil
	}
	return s, s.mount(ctx, dir, min(s.sharedSize, stateDiskSize))
}

func (s *storage) sparse() bool { return s.inMemory && s.sharedSize == 0 }

// sharedDisk returns the file system of a replica, and mounts it on first use.
func (s *storage) sharedDisk(ctx context.Context, replica int) (string, error) {
	if replica == len(s.shared) {
		path := filepath.Join(s.dir, fmt.Sprint("shared", replica+1))
		if err := s.mount(ctx, path, s.sharedSize); err != nil {
			return "", err
		}
		s.shared = append(s.shared, path)
	}
	return s.shared[replica], nil
}

// mount mounts a new XFS. It writes all size bytes first; a size of 0 makes it sparse.
func (s *storage) mount(ctx context.Context, path string, size int64) (err error) {
	if !s.inMemory {
		if err := s.mountImage(ctx, path+".img", path, size); err != nil {
			return err
		}
		// Without direct I/O, the loop device would read its file from the page cache.
		return peer.Run(ctx, "losetup", "--direct-io=on", peer.FirstLine("findmnt", "--noheadings", "--output=SOURCE", "--mountpoint", path))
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
	return s.mountImage(ctx, filepath.Join(memory, "image"), path, size)
}

func (s *storage) mountImage(ctx context.Context, file, path string, size int64) error {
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
	if err := errors.Join(err, image.Sync(), image.Close(), os.MkdirAll(path, 0o700)); err != nil {
		return err
	}
	// -K keeps the written pages. The default log of a sparse disk would take 1 GiB of memory.
	if err := peer.Run(ctx, "mkfs.xfs", "-q", "-K", "-m", "rmapbt=0", "-l", "size=64m", image.Name()); err != nil {
		return err
	}
	// An interrupt must not leave it open whether the file system is mounted.
	if err := peer.Run(context.WithoutCancel(ctx), "mount", "-o", "loop", image.Name(), path); err != nil {
		return err
	}
	s.mounts = append(s.mounts, path)
	return nil
}

func (s *storage) unmount(path string) error {
	s.mounts = slices.DeleteFunc(s.mounts, func(mount string) bool { return mount == path })
	return peer.Run(context.Background(), "umount", path)
}

func (s *storage) close() (err error) {
	for len(s.mounts) > 0 {
		err = errors.Join(err, s.unmount(s.mounts[len(s.mounts)-1]))
	}
	return err
}
