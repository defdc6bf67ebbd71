package peer

import (
	"context"
	"errors"
	"os"
	"path/filepath"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"
)

var errNoReflink = Unsupported("the file system has no reflink")

// Floor has no server: fio does the I/O itself, on one sparse file per replica.
type Floor struct {
	disks  []string
	direct bool
}

// Start implements Peer.
func (f *Floor) Start(ctx context.Context, s Setup) (Info, error) {
	f.direct = s.Direct
	for range s.Replicas {
		disk, err := s.Disks.New(ctx)
		if err != nil {
			return Info{}, err
		}
		f.disks = append(f.disks, disk)
	}
	info := Info{Version: "fio on local files", Replicas: s.Replicas, Durability: "durable after a flush; buffered I/O", TLS: Off, Checksums: Off}
	if s.Direct {
		info.Durability = "durable after a flush; direct I/O"
	}
	return info, nil
}

// Create implements Peer.
func (f *Floor) Create(_ context.Context, name string, size int64) (Volume, error) {
	// By default, fio would allocate the files and drop their cached pages.
	v := &floorVolume{options: []string{"fallocate=none", "invalidate=0"}}
	if f.direct {
		v.options = append(v.options, "ioengine=libaio", "direct=1")
	} else {
		v.options = append(v.options, "ioengine=psync")
	}
	for _, disk := range f.disks {
		dir := filepath.Join(disk, name)
		if err := os.Mkdir(dir, 0o700); err != nil {
			return nil, err
		}
		file := filepath.Join(dir, "image")
		if err := createSparse(file, size); err != nil {
			return nil, err
		}
		v.files = append(v.files, file)
	}
	return v, nil
}

// Stop implements Peer.
func (*Floor) Stop() error { return nil }

// floorVolume has a directory on each disk, which holds the image and its snapshots.
type floorVolume struct{ files, options []string }

func (v *floorVolume) Target() Target            { return Target{Options: v.options, Files: v.files} }
func (v *floorVolume) Images() ([]string, error) { return v.files[:1], nil }

func (v *floorVolume) WriteThrough(context.Context) error {
	v.options = append(v.options, "sync=dsync")
	return nil
}

func (v *floorVolume) Snapshot(_ context.Context, name string) error {
	return v.eachFile(func(file string) error { return reflink(file, file+"."+name) })
}

func (v *floorVolume) DeleteSnapshot(_ context.Context, name string) error {
	return v.eachFile(func(file string) error { return os.Remove(file + "." + name) })
}

func (v *floorVolume) Delete(context.Context) error {
	return v.eachFile(func(file string) error { return os.RemoveAll(filepath.Dir(file)) })
}

// eachFile calls f for all files concurrently, as separate servers would.
func (v *floorVolume) eachFile(f func(file string) error) error {
	var calls errgroup.Group
	for _, file := range v.files {
		calls.Go(func() error { return f(file) })
	}
	return calls.Wait()
}

// reflink makes a durable copy of a file that shares its blocks.
func reflink(from, to string) error {
	source, err := os.Open(from)
	if err != nil {
		return err
	}
	defer source.Close()
	clone, err := os.Create(to)
	if err != nil {
		return err
	}
	defer clone.Close()
	err = unix.IoctlFileClone(int(clone.Fd()), int(source.Fd()))
	if errors.Is(err, errors.ErrUnsupported) {
		return errNoReflink
	}
	return errors.Join(err, clone.Sync())
}
