package rawdisk

import (
	"context"
	"errors"
	"fmt"
	"os"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/fsfeature"
	"github.com/gabion-storage/gabion/internal/tool"
)

// makeXFS carries out steps 2 and 3 of "Formatting" in DESIGN.md. Unless it may overwrite,
// mkfs.xfs looks for signatures once more.
func (h *Host) makeXFS(ctx context.Context, d device, uuid block.UUID, overwrite bool) error {
	prototype, err := h.prototype()
	if err != nil {
		return fmt.Errorf("%w: formatting %s: %w", block.ErrIO, d.path, err)
	}
	defer prototype.Close()
	usage, _ := tool.Command{Program: find("mkfs.xfs")}.RunContext(ctx) // the real run reports a missing program
	// -K, because discarding a large device can take longer than changeLimit. The first trim does that.
	args := append(fsfeature.XFS(usage.Stderr), "-q", "-K", "-m", "uuid="+uuid.String(), "-L", labelUnfinished, "-p", "/proc/self/fd/3", d.path)
	if overwrite {
		args = append([]string{"-f"}, args...)
	}
	t := runner{limit: changeLimit, device: d.path, sys: d.sys, file: prototype}
	if _, err := t.run(ctx, "mkfs.xfs", args...); err != nil {
		return err
	}
	if _, err := t.run(ctx, "xfs_db", "-x", "-c", "label "+labelReady, d.path); err != nil {
		return err
	}
	// xfs_db exits with 0 after most failures.
	s, err := h.superblock(ctx, d)
	if err == nil && s != (superblock{uuid, labelReady}) {
		err = fmt.Errorf("%w: %s does not show the file system that was just made: check the kernel log", block.ErrIO, d.path)
	}
	return err
}

// prototype returns the file that makes mkfs.xfs give the root directory to the owner of --data.
func (h *Host) prototype() (*os.File, error) {
	var owner unix.Stat_t
	if err := unix.Stat(h.data, &owner); err != nil {
		return nil, err
	}
	fd, err := unix.MemfdCreate("prototype", unix.MFD_CLOEXEC)
	if err != nil {
		return nil, err
	}
	f := os.NewFile(uintptr(fd), "prototype")
	if _, err := fmt.Fprintf(f, "gabion\n0 0\nd--700 %d %d\n$\n", owner.Uid, owner.Gid); err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return f, nil
}
