package backup

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/gabion-storage/gabion/internal/block"
)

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
