package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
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

// The bits of an access's mode that a file and a directory get. Files are replaced, never changed.
const (
	fileBits = 0o640
	dirBits  = 0o770 | fs.ModeSetgid
)

// access is who may use the files of a repository, whichever user writes them.
type access struct {
	uid, gid int
	mode     fs.FileMode
}

// accessOf gives access to a directory's owner, and to its group if that may write to it and others
// may not. The usual mode 755 thus keeps the backups private, and so does a public 777.
func accessOf(dir fs.FileInfo) access {
	stat := dir.Sys().(*syscall.Stat_t)
	a := access{int(stat.Uid), int(stat.Gid), 0o700 | dir.Mode()&fs.ModeSetgid}
	if dir.Mode()&0o022 == 0o020 {
		a.mode |= 0o070
	}
	return a
}

// grant does what this user and the file system allow: only root can give a file away, and SMB
// shares and exFAT have fixed owners and modes.
func (a access) grant(f *os.File, bits fs.FileMode) {
	if f.Chown(-1, a.gid) != nil {
		bits &^= 0o070 // they would be for another group
	}
	_ = f.Chmod(a.mode & bits)
	_ = f.Chown(a.uid, -1)
}

// temporaryName returns a new name under which to prepare a file or a directory. Unlike that of
// atomicfile.Write, it lets Delete find what a crash has left of a backup.
func temporaryName(name string) string {
	return fmt.Sprintf("%s%s%d", name, temporaryMark, rand.Uint64())
}

// mkdir makes a directory in parent, unless it exists. It prepares it under another name, so that
// neither a race nor a crash shuts other users out.
func (a access) mkdir(parent *os.Root, name string) error {
	temporary := temporaryName(name)
	if err := parent.Mkdir(temporary, 0o700); err != nil {
		return err
	}
	a.grantDir(parent, temporary)
	if atomicfile.RenameNewIn(parent, temporary, name) == nil {
		return nil
	}
	_ = parent.Remove(temporary) // listings skip it
	// Some file systems cannot rename a directory.
	err := parent.Mkdir(name, 0o700)
	if err == nil {
		a.grantDir(parent, name)
	} else if errors.Is(err, fs.ErrExist) {
		return nil
	}
	return err
}

// grantDir leaves alone what a link in place of the directory leads to. The parent of a new
// repository holds other directories, and os.Root would follow a link to one of them.
func (a access) grantDir(parent *os.Root, name string) {
	f, err := parent.OpenFile(name, os.O_RDONLY|syscall.O_DIRECTORY, 0)
	if err != nil {
		return
	}
	defer f.Close()
	opened, err := f.Stat()
	if entry, entryErr := parent.Lstat(name); err == nil && entryErr == nil && os.SameFile(opened, entry) {
		a.grant(f, dirBits)
	}
}
