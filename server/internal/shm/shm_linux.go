package shm

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
)

// A file starts with the path of its anchor, which zeros follow. The chunks come after that.
const (
	directory = "/dev/shm"
	prefix    = "gabion-memory-"
	chunksAt  = 64 << 10 // the largest size of a page
	chunkSize = 1 << 20
	// windowSize is the size of a mapping, which may reach beyond the end of the file. One mapping for each
	// chunk would exhaust the default vm.max_map_count at 64 GiB.
	windowSize = 256 * chunkSize
)

type mapped struct {
	file    *os.File
	chunks  [][]byte
	windows [][]byte
	spare   []byte // the end of the last window, which is in no chunk yet
}

// Open opens or creates the memory of a name. anchor is the path of a file: once that is gone, any
// later Open may discard the memory. ErrInUse: another process has it.
func Open(name, anchor string) (Memory, error) { return openIn(directory, name, anchor) }

func openIn(dir, name, anchor string) (_ Memory, err error) {
	var info unix.Statfs_t
	if err := unix.Statfs(dir, &info); err != nil {
		return nil, &fs.PathError{Op: "statfs", Path: dir, Err: err}
	}
	if info.Type != unix.TMPFS_MAGIC {
		return nil, fmt.Errorf("%w: %s is not a tmpfs", block.ErrPrecondition, dir)
	}
	if anchor, err = filepath.Abs(anchor); err != nil {
		return nil, err
	}
	sweep(dir)
	f, size, err := openOwn(filepath.Join(dir, prefix+name), os.O_CREATE)
	if err != nil {
		return nil, err
	}
	if !lock(f) {
		return nil, errors.Join(fmt.Errorf("%s: %w", f.Name(), block.ErrInUse), f.Close())
	}
	m := &mapped{file: f}
	_, err = f.WriteAt(append([]byte(anchor), 0), 0)
	for err == nil && m.end()+chunkSize <= size {
		_, err = m.Grow()
	}
	if err != nil {
		m.Close(false)
		return nil, err
	}
	return m, nil
}

// openOwn opens a file that no other user can have prepared or opened. All users can write to its
// directory.
func openOwn(path string, flag int) (f *os.File, size int64, err error) {
	if f, err = os.OpenFile(path, flag|os.O_RDWR|unix.O_NOFOLLOW|unix.O_NONBLOCK, 0o600); err != nil {
		return nil, 0, err
	}
	var st unix.Stat_t
	err = unix.Fstat(int(f.Fd()), &st)
	if err == nil && (st.Mode != unix.S_IFREG|0o600 || st.Nlink != 1 || int(st.Uid) != os.Geteuid()) {
		err = fmt.Errorf("%w: %s is not a private file of this user", block.ErrPrecondition, path)
	}
	if err != nil {
		return nil, 0, errors.Join(err, f.Close())
	}
	return f, st.Size, nil
}

func lock(f *os.File) bool { return unix.Flock(int(f.Fd()), unix.LOCK_EX|unix.LOCK_NB) == nil }

// sweep removes the files that no process has open, and whose anchors are gone. They would otherwise
// take memory until the next boot.
func sweep(dir string) {
	paths, _ := filepath.Glob(filepath.Join(dir, prefix+"*"))
	p := make([]byte, unix.PathMax)
	for _, path := range paths {
		f, _, err := openOwn(path, 0)
		if err != nil {
			continue
		}
		n, _ := f.ReadAt(p, 0)
		if anchor, _, whole := bytes.Cut(p[:n], []byte{0}); whole {
			if _, err := os.Lstat(string(anchor)); errors.Is(err, fs.ErrNotExist) && lock(f) {
				_ = os.Remove(path)
			}
		}
		_ = f.Close()
	}
}

func (m *mapped) end() int64 { return chunksAt + int64(len(m.chunks))*chunkSize }

func (m *mapped) Chunks() [][]byte { return m.chunks }

// Grow allocates the chunk first, because a store to a hole in a full tmpfs raises SIGBUS.
func (m *mapped) Grow() (chunk []byte, err error) {
	fd := int(m.file.Fd())
	for err = unix.EINTR; errors.Is(err, unix.EINTR); {
		err = unix.Fallocate(fd, 0, m.end(), chunkSize)
	}
	if err == nil && len(m.spare) == 0 {
		if m.spare, err = unix.Mmap(fd, m.end(), windowSize, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED); err == nil {
			m.windows = append(m.windows, m.spare)
		}
	}
	if err != nil {
		return nil, &fs.PathError{Op: "grow", Path: m.file.Name(), Err: err}
	}
	chunk, m.spare = m.spare[:chunkSize:chunkSize], m.spare[chunkSize:]
	m.chunks = append(m.chunks, chunk)
	return chunk, nil
}

func (m *mapped) Close(keep bool) {
	if !keep {
		_ = os.Remove(m.file.Name())
	}
	for _, window := range m.windows {
		_ = unix.Munmap(window)
	}
	// A child process shares the descriptor until its exec, and would keep the lock that long.
	_ = unix.Flock(int(m.file.Fd()), unix.LOCK_UN)
	_ = m.file.Close()
}
