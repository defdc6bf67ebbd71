package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"iter"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/gabion-storage/gabion/internal/atomicfile"
	"github.com/gabion-storage/gabion/internal/block"
)

// dirStore keeps each object in a file. It touches the file system only within gate.run. It
// changes files only through an os.Root, since a user who may write to the repository can leave
// links in it for root to follow.
type dirStore struct {
	root   string
	gate   gate
	access access
	id     string // of the repository; empty until that is open
}

// attached fails unless the directory still shows the repository's configuration. Otherwise the
// objects of an unmounted share would count as missing, and new ones would go to its mount point.
func (d *dirStore) attached() error {
	if d.id == "" {
		return nil
	}
	data, err := os.ReadFile(d.path(configKey))
	if c, invalid := parseConfig(data); err != nil || invalid != nil || c.identify(data) != d.id {
		return fmt.Errorf("%w: %s was unmounted or replaced; mount it and try again", block.ErrUnavailable, d.root)
	}
	return nil
}

// isReadable reports whether a file is one that some user can read.
func isReadable(info fs.FileInfo) bool { return info.Mode().IsRegular() && info.Mode()&0o444 != 0 }

// unlessAbsent translates an error, and drops one that means that a file really does not exist.
func (d *dirStore) unlessAbsent(err error) error {
	if errors.Is(err, fs.ErrNotExist) {
		return d.attached()
	}
	return fileError(err)
}

func (d *dirStore) path(key string) string { return filepath.Join(d.root, key) }

func (d *dirStore) get(ctx context.Context, key string, limit int) ([]byte, error) {
	var data []byte
	err := d.gate.run(ctx, func(context.Context) (err error) {
		if data, err = d.read(key, limit); err != nil && !isDamage(err) {
			if info, statErr := os.Lstat(d.path(key)); statErr == nil && !isReadable(info) {
				return damaged(key, "is not a readable file")
			}
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	return data, nil
}

func (d *dirStore) read(key string, limit int) ([]byte, error) {
	f, err := os.Open(d.path(key))
	if err != nil {
		return nil, cmp.Or(d.unlessAbsent(err), missing(key))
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

func (d *dirStore) list(ctx context.Context, prefix string) iter.Seq2[object, error] {
	return func(yield func(object, error) bool) {
		if _, err := d.walk(ctx, prefix, yield); err != nil {
			yield(object{}, err)
		}
	}
}

// walk yields the files below a directory, and reports whether the listing continues.
func (d *dirStore) walk(ctx context.Context, prefix string, yield func(object, error) bool) (bool, error) {
	var entries []fs.DirEntry
	err := d.gate.run(ctx, func(context.Context) (err error) {
		entries, err = os.ReadDir(d.path(prefix))
		return cmp.Or(d.unlessAbsent(err), d.attached())
	})
	if err != nil {
		return false, err
	}
	for page := range slices.Chunk(entries, listPage) {
		var infos []fs.FileInfo
		err := d.gate.run(ctx, func(context.Context) (err error) {
			infos, err = d.stat(page)
			return err
		})
		if err != nil {
			return false, err
		}
		for _, info := range infos {
			more := true
			if !info.IsDir() {
				version := fmt.Sprint(info.ModTime().UnixNano(), "-", info.Size())
				more = yield(object{key: prefix + info.Name(), size: info.Size(), version: version, doubtful: !isReadable(info)}, nil)
			} else if !strings.Contains(info.Name(), temporaryMark) {
				more, err = d.walk(ctx, prefix+info.Name()+"/", yield)
			}
			if !more {
				return false, err
			}
		}
	}
	return true, nil
}

// stat describes the entries that still exist.
func (d *dirStore) stat(entries []fs.DirEntry) (infos []fs.FileInfo, err error) {
	for _, entry := range entries {
		if info, err := entry.Info(); err == nil {
			infos = append(infos, info)
		} else if err := d.unlessAbsent(err); err != nil {
			return nil, err
		}
	}
	return infos, nil
}

// fileError translates an error of the file system. It returns nil for nil.
func fileError(err error) error {
	sentinel := block.ErrIO
	switch {
	case err == nil:
		return nil
	case errors.Is(err, syscall.ENOSPC), errors.Is(err, syscall.EDQUOT):
		sentinel = block.ErrNoSpace
	case errors.Is(err, fs.ErrPermission):
		return fmt.Errorf("%w: %v; this user needs access to the target's directory, and all in it must have that directory's owner and group", block.ErrPermission, err)
	case errors.Is(err, syscall.EROFS):
		sentinel = block.ErrPermission
	case errors.Is(err, syscall.ENOTDIR):
		sentinel = block.ErrInvalid
	}
	return fmt.Errorf("%w: %w", sentinel, err)
}

// syncDir accepts the network file systems that cannot sync a directory.
func syncDir(name string) error {
	if err := atomicfile.SyncDir(name); !errors.Is(err, syscall.EINVAL) {
		return err
	}
	return nil
}

// openDir opens a directory. With create it makes a missing one, and with parents also its missing
// parents.
func openDir(ctx context.Context, root string, create, parents bool) (*dirStore, error) {
	root, err := filepath.Abs(root)
	if err != nil {
		return nil, fileError(err)
	}
	d := &dirStore{root: root, gate: gateOf(root)}
	if err := d.gate.run(ctx, func(context.Context) error { return d.open(create, parents) }); err != nil {
		return nil, err
	}
	return d, nil
}

func (d *dirStore) open(create, parents bool) error {
	find, parent := os.Stat, filepath.Dir(d.root)
	if create {
		if _, err := os.Stat(parent); errors.Is(err, fs.ErrNotExist) && !parents {
			return fmt.Errorf(`%w: %s does not exist; mount its file system, or create it with --init ("init: true" in a targets file)`, block.ErrPrecondition, parent)
		}
		find = makeRoot
	}
	info, err := find(d.root)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return fmt.Errorf("%w: the directory does not exist; check the path, and that its file system is mounted", block.ErrNotFound)
	case err != nil:
		return fileError(err)
	case !info.IsDir():
		return fmt.Errorf("%w: it is not a directory", block.ErrInvalid)
	}
	d.access = accessOf(info)
	return nil
}

// makeRoot makes a directory and its parents, unless they exist. A new one is for the users of its
// parent, or private in a public place such as /tmp.
func makeRoot(dir string) (fs.FileInfo, error) {
	if info, err := os.Stat(dir); !errors.Is(err, fs.ErrNotExist) {
		return info, err
	}
	parent, err := makeRoot(filepath.Dir(dir))
	if err != nil {
		return nil, err
	}
	a := accessOf(parent)
	if parent.Mode()&0o002 != 0 {
		a = access{uid: -1, gid: -1, mode: 0o700}
	}
	above, err := os.OpenRoot(filepath.Dir(dir))
	if err != nil {
		return nil, err
	}
	defer above.Close()
	if err := a.mkdir(above, filepath.Base(dir)); err != nil {
		return nil, err
	}
	if err := syncDir(filepath.Dir(dir)); err != nil {
		return nil, err
	}
	return os.Stat(dir)
}

const (
	dirTimeout  = 2 * time.Minute // of one call
	maxDirCalls = 64              // threads that one hung directory can hold
)

// gate lets callers abandon calls to a directory that hangs. Nothing can interrupt such a call, so
// its goroutine keeps a slot until the file system answers.
type gate struct {
	dir     string
	slots   chan struct{}
	timeout time.Duration
}

// dirSlots maps a directory to its slots. It belongs to the process, as the blocked threads do:
// they outlast the Repository, and every retry of a job opens a new one.
var dirSlots sync.Map

func gateOf(dir string) gate {
	slots, _ := dirSlots.LoadOrStore(dir, make(chan struct{}, maxDirCalls))
	return gate{dir, slots.(chan struct{}), dirTimeout}
}

// run returns the result of call. After an error, call may still be running, so the caller must not
// read what it writes.
func (g gate) run(ctx context.Context, call func(context.Context) error) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	limited, cancel := context.WithTimeout(ctx, g.timeout)
	defer cancel()
	select {
	case g.slots <- struct{}{}:
		done := make(chan error, 1)
		go func() {
			err := call(limited)
			<-g.slots
			done <- err
		}()
		select {
		case err := <-done:
			if err == nil || limited.Err() == nil {
				return err
			}
		case <-limited.Done():
		}
	case <-limited.Done():
	}
	if err := ctx.Err(); err != nil {
		return fmt.Errorf("waiting for %s: %w", g.dir, err)
	}
	return fmt.Errorf("%w: %s has not answered for %v; check its file system, and the server of a share", block.ErrUnavailable, g.dir, g.timeout)
}
