package backup

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"iter"
	"os"
	"path"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/gabion-storage/gabion/internal/atomicfile"
	"github.com/gabion-storage/gabion/server/block"
)

// dirStore keeps each object in a file.
type dirStore struct {
	root     string
	identity fs.FileInfo // of root when it was opened; an unmount changes it
}

// openDir opens a directory. With create it makes a missing one, unless the place looks like the
// mount point of a file system that is not mounted; force overrides that check.
func openDir(root string, create, force bool) (*dirStore, error) {
	root, err := filepath.Abs(root)
	if err != nil {
		return nil, fileError(err)
	}
	if create && !force {
		if err := refuseBareMountPoint(root); err != nil {
			return nil, err
		}
	}
	if _, err := os.Stat(root); create && errors.Is(err, fs.ErrNotExist) {
		if err := os.MkdirAll(root, 0o700); err != nil {
			return nil, fileError(err)
		}
		if err := syncDir(filepath.Dir(root)); err != nil {
			return nil, fileError(err)
		}
	}
	identity, err := os.Stat(root)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil, fmt.Errorf("%w: the directory does not exist; check the path, and that its file system is mounted", block.ErrNotFound)
	case err != nil:
		return nil, fileError(err)
	case !identity.IsDir():
		return nil, fmt.Errorf("%w: it is not a directory", block.ErrInvalid)
	}
	return &dirStore{root: root, identity: identity}, nil
}

// refuseBareMountPoint examines root or, if that does not exist, its parent. An empty directory
// with nothing mounted on it is what remains of a share that failed to mount.
func refuseBareMountPoint(root string) error {
	const remedy = `mount the backups' file system, or start a new repository there with --init ("init: true" in a targets file)`
	dir := root
	f, err := os.Open(dir)
	if errors.Is(err, fs.ErrNotExist) {
		dir = filepath.Dir(root)
		f, err = os.Open(dir)
	}
	if errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("%w: %s does not exist; %s", block.ErrPrecondition, dir, remedy)
	} else if err != nil {
		return fileError(err)
	}
	defer f.Close()
	if _, err := f.Readdirnames(1); !errors.Is(err, io.EOF) {
		return fileError(err)
	}
	var self, parent syscall.Stat_t
	if err := errors.Join(syscall.Stat(dir, &self), syscall.Stat(dir+"/..", &parent)); err != nil {
		return fileError(err)
	}
	if self.Dev == parent.Dev {
		return fmt.Errorf("%w: %s is empty and nothing is mounted on it; %s", block.ErrPrecondition, dir, remedy)
	}
	return nil
}

// attached fails if the file system went away, so that its objects do not count as missing.
func (d *dirStore) attached(ctx context.Context) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	if now, err := os.Stat(d.root); err != nil || !os.SameFile(now, d.identity) {
		return fmt.Errorf("%w: %s was unmounted or replaced; mount it and try again", block.ErrUnavailable, d.root)
	}
	return nil
}

func (d *dirStore) path(key string) string { return filepath.Join(d.root, key) }

func (d *dirStore) get(ctx context.Context, key string, limit int) ([]byte, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	f, err := os.Open(d.path(key))
	if errors.Is(err, fs.ErrNotExist) {
		if err := d.attached(ctx); err != nil {
			return nil, err
		}
		return nil, missing(key)
	} else if err != nil {
		return nil, fileError(err)
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return nil, fileError(err)
	}
	if info.Size() > int64(limit) {
		return nil, oversized(key)
	}
	data := make([]byte, info.Size())
	if _, err := io.ReadFull(f, data); err != nil {
		return nil, fileError(fmt.Errorf("reading %s: %w", key, err))
	}
	return data, nil
}

func (d *dirStore) put(ctx context.Context, key string, data []byte) error {
	return d.write(ctx, key, data, os.Rename)
}

func (d *dirStore) putNew(ctx context.Context, key string, data []byte) error {
	return d.write(ctx, key, data, func(from, to string) error {
		err := os.Link(from, to)
		if errors.Is(err, errors.ErrUnsupported) || errors.Is(err, syscall.EPERM) {
			// SMB shares and exFAT have no hard links.
			if _, err = os.Stat(to); errors.Is(err, fs.ErrNotExist) {
				return os.Rename(from, to)
			}
		}
		if err != nil && !errors.Is(err, fs.ErrExist) {
			return err
		}
		return os.Remove(from)
	})
}

// write repeats writeOnce if a concurrent deletion took its temporary file or an empty directory.
func (d *dirStore) write(ctx context.Context, key string, data []byte, publish func(from, to string) error) error {
	var err error
	for range maxAttempts {
		if err := d.attached(ctx); err != nil {
			return err
		}
		if err = d.writeOnce(key, data, publish); !errors.Is(err, fs.ErrNotExist) && !errors.Is(err, fs.ErrExist) {
			break
		}
	}
	return fileError(err)
}

func (d *dirStore) writeOnce(key string, data []byte, publish func(from, to string) error) error {
	dir := d.path(path.Dir(key))
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	// Unlike atomicfile.Write, this name lets Delete find what a crash has left of a backup.
	f, err := os.CreateTemp(dir, path.Base(key)+temporaryMark)
	if err != nil {
		return err
	}
	if err := atomicfile.Publish(f, data, d.path(key), publish); err != nil {
		return err
	}
	// The process that made the directories may not have synced them yet.
	for key != "." {
		key = path.Dir(key)
		if err := syncDir(d.path(key)); err != nil {
			return err
		}
	}
	return nil
}

func (d *dirStore) remove(ctx context.Context, key string) error {
	if err := d.attached(ctx); err != nil {
		return err
	}
	if err := os.Remove(d.path(key)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fileError(err)
	}
	// Data that returns after a power failure is only garbage, but a record must stay deleted.
	if !strings.HasPrefix(key, dataRoot) {
		if err := syncDir(d.path(path.Dir(key))); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return fileError(err)
		}
	}
	for dir := path.Dir(key); strings.Contains(dir, "/"); dir = path.Dir(dir) {
		if syscall.Rmdir(d.path(dir)) != nil {
			break // not empty
		}
	}
	return nil
}

func (d *dirStore) list(ctx context.Context, prefix string) iter.Seq2[object, error] {
	return func(yield func(object, error) bool) {
		if !d.walk(ctx, prefix, yield) {
			return
		}
		if err := d.attached(ctx); err != nil {
			yield(object{}, err)
		}
	}
}

// walk yields the files below a directory, and reports whether the listing continues.
func (d *dirStore) walk(ctx context.Context, prefix string, yield func(object, error) bool) bool {
	stop := func(err error) bool {
		if errors.Is(err, io.EOF) || errors.Is(err, fs.ErrNotExist) {
			return true
		}
		yield(object{}, fileError(err))
		return false
	}
	dir, err := os.Open(d.path(prefix))
	if err != nil {
		return stop(err)
	}
	defer dir.Close()
	for ctx.Err() == nil {
		entries, err := dir.ReadDir(listPage)
		for _, entry := range entries {
			var more bool
			switch info, err := entry.Info(); {
			case err != nil:
				more = stop(err)
			case info.IsDir():
				more = d.walk(ctx, prefix+entry.Name()+"/", yield)
			default:
				more = yield(object{key: prefix + entry.Name(), size: info.Size()}, nil)
			}
			if !more {
				return false
			}
		}
		if err != nil {
			return stop(err)
		}
	}
	yield(object{}, ctx.Err())
	return false
}

// fileError translates an error of the file system. It returns nil for nil.
func fileError(err error) error {
	sentinel := block.ErrIO
	switch {
	case err == nil:
		return nil
	case errors.Is(err, syscall.ENOSPC), errors.Is(err, syscall.EDQUOT):
		sentinel = block.ErrNoSpace
	case errors.Is(err, fs.ErrPermission), errors.Is(err, syscall.EROFS):
		sentinel = block.ErrPermission
	case errors.Is(err, syscall.ENOTDIR):
		sentinel = block.ErrInvalid
	}
	return fmt.Errorf("%w: %v", sentinel, err)
}

// syncDir accepts the network file systems that cannot sync a directory.
func syncDir(name string) error {
	if err := atomicfile.SyncDir(name); !errors.Is(err, syscall.EINVAL) {
		return err
	}
	return nil
}
