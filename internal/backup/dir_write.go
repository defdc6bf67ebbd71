package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"strings"
	"syscall"

	"github.com/gabion-storage/gabion/internal/atomicfile"
	"github.com/gabion-storage/gabion/internal/block"
)

// publisher gives a temporary file in dir its final name.
type publisher func(dir *os.Root, from, to string) error

func (d *dirStore) put(ctx context.Context, key string, data []byte) error {
	return d.write(ctx, key, data, (*os.Root).Rename)
}

func (d *dirStore) putNew(ctx context.Context, key string, data []byte) error {
	return d.write(ctx, key, data, publishNew)
}

// publishNew leaves an existing file as it is. Without hard links and RENAME_NOREPLACE, it checks
// the name and then renames, so a process that stalls in between can replace a newer file.
func publishNew(dir *os.Root, from, to string) error {
	err := dir.Link(from, to)
	if errors.Is(err, errors.ErrUnsupported) || errors.Is(err, syscall.EPERM) {
		// SMB shares and exFAT have no hard links.
		if err = atomicfile.RenameNewIn(dir, from, to); err == nil {
			return nil
		}
	}
	if err != nil && !errors.Is(err, fs.ErrExist) {
		return err
	}
	return dir.Remove(from)
}

// write repeats writeOnce if a concurrent deletion took its temporary file or an empty directory.
func (d *dirStore) write(ctx context.Context, key string, data []byte, publish publisher) error {
	return d.gate.run(ctx, func(ctx context.Context) (err error) {
		for range maxAttempts {
			if err := cmp.Or(d.attached(), ctx.Err()); err != nil {
				return err
			}
			if err = d.writeOnce(ctx, key, data, publish); !errors.Is(err, fs.ErrNotExist) && !errors.Is(err, fs.ErrExist) {
				break
			}
		}
		if err == nil {
			return d.attached() // or else the file may lie below a bare mount point
		}
		return d.changeError(key, err)
	})
}

// changeError is fileError for an os.Root, whose errors have only relative names.
func (d *dirStore) changeError(key string, err error) error {
	// Package os does not export this error.
	if strings.Contains(err.Error(), "path escapes from parent") {
		return fmt.Errorf("%w: a symbolic link on the way to %s is absolute or leads out of the repository; replace it with a directory", block.ErrInvalid, d.path(key))
	}
	return fileError(fmt.Errorf("%s: %w", d.path(key), err))
}

// makeDirs opens a directory, after making it and those between it and the root.
func (d *dirStore) makeDirs(root *os.Root, dir string) (*os.Root, error) {
	if opened, err := root.OpenRoot(dir); dir == "." || !errors.Is(err, fs.ErrNotExist) {
		return opened, err
	}
	parent, err := d.makeDirs(root, path.Dir(dir))
	if err != nil {
		return nil, err
	}
	defer parent.Close()
	if err := d.access.mkdir(parent, path.Base(dir)); err != nil {
		return nil, err
	}
	return root.OpenRoot(dir)
}

// writeFile prepares a file under another name, and publishes it unless the caller has given up.
func (d *dirStore) writeFile(ctx context.Context, dir *os.Root, name string, data []byte, publish publisher) error {
	temporary := temporaryName(name)
	f, err := dir.OpenFile(temporary, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	d.access.grant(f, fileBits)
	if _, err = f.Write(data); err == nil {
		err = f.Sync()
	}
	if err = cmp.Or(err, f.Close(), ctx.Err()); err == nil {
		err = publish(dir, temporary, name)
	}
	if err != nil {
		_ = dir.Remove(temporary)
	}
	return err
}

func (d *dirStore) writeOnce(ctx context.Context, key string, data []byte, publish publisher) error {
	root, err := os.OpenRoot(d.root) // for one change: a lasting descriptor would prevent an unmount
	if err != nil {
		return err
	}
	defer root.Close()
	dir, err := d.makeDirs(root, path.Dir(key))
	if err != nil {
		return err
	}
	defer dir.Close()
	if err := d.writeFile(ctx, dir, path.Base(key), data, publish); err != nil {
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
	return d.gate.run(ctx, func(context.Context) error { return d.unlink(key) })
}

func (d *dirStore) unlink(key string) error {
	if err := d.attached(); err != nil {
		return err
	}
	root, err := os.OpenRoot(d.root)
	if err != nil {
		return cmp.Or(d.attached(), fileError(err))
	}
	defer root.Close()
	if err := root.Remove(key); errors.Is(err, fs.ErrNotExist) {
		if err := d.attached(); err != nil {
			return err
		}
	} else if err != nil {
		return d.changeError(key, err)
	}
	// Data that returns after a power failure is only garbage, but a record must stay deleted.
	if !strings.HasPrefix(key, dataRoot) {
		if err := syncDir(d.path(path.Dir(key))); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return fileError(err)
		}
	}
	for dir := path.Dir(key); strings.Contains(dir, "/"); dir = path.Dir(dir) {
		if info, err := root.Lstat(dir); err != nil || !info.IsDir() || root.Remove(dir) != nil {
			break // not an empty directory
		}
	}
	return nil
}
