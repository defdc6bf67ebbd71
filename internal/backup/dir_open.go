package backup

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"

	"github.com/gabion-storage/gabion/internal/block"
)

// openDir opens a directory. With create it makes a missing one, unless the place looks like the
// mount point of a file system that is not mounted; force overrides that check.
func openDir(ctx context.Context, root string, create, force bool) (*dirStore, error) {
	root, err := filepath.Abs(root)
	if err != nil {
		return nil, fileError(err)
	}
	d := &dirStore{root: root, gate: gateOf(root)}
	if err := d.gate.run(ctx, func(context.Context) error { return d.open(create, force) }); err != nil {
		return nil, err
	}
	return d, nil
}

func (d *dirStore) open(create, force bool) (err error) {
	if create && !force {
		if err := refuseBareMountPoint(d.root); err != nil {
			return err
		}
	}
	if create {
		if _, err := makeRoot(d.root); err != nil {
			return fileError(err)
		}
	}
	d.identity, err = os.Stat(d.root)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return fmt.Errorf("%w: the directory does not exist; check the path, and that its file system is mounted", block.ErrNotFound)
	case err != nil:
		return fileError(err)
	case !d.identity.IsDir():
		return fmt.Errorf("%w: it is not a directory", block.ErrInvalid)
	}
	d.access = accessOf(d.identity)
	return d.attached()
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
