package slowdisk

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"sync"

	"github.com/hanwen/go-fuse/v2/fuse"
	"golang.org/x/sys/unix"
)

// servedFile is the variable that makes a process the FUSE server of a file.
const servedFile = "GABION_SLOWDISK_FILE"

// init lets every program that imports the package be its own server, without a hook in TestMain.
func init() {
	path := os.Getenv(servedFile)
	if path == "" {
		return
	}
	if err := serve(path, os.Stdin, os.Stdout); err != nil {
		fmt.Fprintf(os.Stderr, "slowdisk: serving %s: %v\n", path, err)
		os.Exit(1)
	}
	os.Exit(0)
}

// serve covers a file, and then applies and acknowledges each setting until control ends.
func serve(path string, control io.Reader, acks io.Writer) error {
	fd, err := unix.Open(path, unix.O_RDWR|unix.O_CLOEXEC, 0)
	if err != nil {
		return err
	}
	fs := &fileSystem{RawFileSystem: fuse.NewDefaultRawFileSystem(), fd: fd}
	fs.changed.L = &fs.mu
	server, err := fuse.NewServer(fs, path, &fuse.MountOptions{
		Name: "slowdisk", DirectMountStrict: true, AllowOther: true, Options: []string{"default_permissions"},
		DisableXAttrs: true, MaxWrite: 1 << 20,
	})
	if err != nil {
		return err
	}
	if id, errno := server.RegisterBackingFd(&fuse.BackingMap{Fd: int32(fd)}); errno == 0 {
		fs.backingID = id
	}
	go server.Serve() // until the process ends
	for {
		var flush Flush
		if err := binary.Read(control, binary.NativeEndian, &flush); errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}
		fs.setFlush(flush)
		if _, err := acks.Write([]byte{0}); err != nil {
			return err
		}
	}
}

// fileSystem is a FUSE file system whose root is the covered file.
type fileSystem struct {
	fuse.RawFileSystem
	fd        int
	backingID int32 // 0 if the kernel cannot pass reads and writes through

	mu      sync.Mutex
	changed sync.Cond
	flush   Flush
}

func (fs *fileSystem) setFlush(flush Flush) {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	fs.flush = flush
	fs.changed.Broadcast()
}

func (fs *fileSystem) Fsync(<-chan struct{}, *fuse.FsyncIn) fuse.Status {
	fs.mu.Lock()
	for fs.flush.Hang {
		fs.changed.Wait()
	}
	flush := fs.flush
	fs.mu.Unlock()
	// time.Sleep can be a millisecond late in an idle process.
	left := unix.NsecToTimespec(flush.Time.Nanoseconds())
	for errors.Is(unix.Nanosleep(&left, &left), unix.EINTR) {
	}
	if flush.Fail {
		return fuse.EIO
	}
	return fuse.OK
}

func (fs *fileSystem) Open(_ <-chan struct{}, _ *fuse.OpenIn, out *fuse.OpenOut) fuse.Status {
	out.OpenFlags = fuse.FOPEN_DIRECT_IO
	if fs.backingID != 0 {
		out.OpenFlags, out.BackingID = fuse.FOPEN_PASSTHROUGH, fs.backingID
	}
	return fuse.OK
}

func (fs *fileSystem) GetAttr(_ <-chan struct{}, _ *fuse.GetAttrIn, out *fuse.AttrOut) fuse.Status {
	var s unix.Stat_t
	err := unix.Fstat(fs.fd, &s)
	out.Attr = fuse.Attr{
		Ino: fuse.FUSE_ROOT_ID, Size: uint64(s.Size), Blocks: uint64(s.Blocks), Mode: s.Mode, Nlink: 1,
		Owner: fuse.Owner{Uid: s.Uid, Gid: s.Gid},
	}
	return fuse.ToStatus(err)
}

// StatFs gives a loop device the granularity of its discards.
func (fs *fileSystem) StatFs(_ <-chan struct{}, _ *fuse.InHeader, out *fuse.StatfsOut) fuse.Status {
	var s unix.Statfs_t
	err := unix.Fstatfs(fs.fd, &s)
	out.Bsize, out.Frsize = uint32(s.Bsize), uint32(s.Frsize)
	return fuse.ToStatus(err)
}

func (fs *fileSystem) Read(_ <-chan struct{}, in *fuse.ReadIn, buf []byte) (fuse.ReadResult, fuse.Status) {
	n, err := unix.Pread(fs.fd, buf[:in.Size], int64(in.Offset))
	return fuse.ReadResultData(buf[:max(0, n)]), fuse.ToStatus(err)
}

func (fs *fileSystem) Write(_ <-chan struct{}, in *fuse.WriteIn, data []byte) (uint32, fuse.Status) {
	n, err := unix.Pwrite(fs.fd, data, int64(in.Offset))
	return uint32(max(0, n)), fuse.ToStatus(err)
}

func (fs *fileSystem) Fallocate(_ <-chan struct{}, in *fuse.FallocateIn) fuse.Status {
	return fuse.ToStatus(unix.Fallocate(fs.fd, in.Mode, int64(in.Offset), int64(in.Length)))
}
