package rawdisk

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
)

const (
	minSize = 300 << 20 // of XFS

	labelReady      = "gabion"
	labelUnfinished = "gabion-new"
)

// superblock identifies an XFS file system. It is zero for any other content.
type superblock struct {
	uuid  block.UUID
	label string
}

// parseSuperblock parses the output of `blkid -o export`.
func parseSuperblock(output string) superblock {
	fields := map[string]string{}
	for line := range strings.Lines(output) {
		key, value, _ := strings.Cut(strings.TrimSuffix(line, "\n"), "=")
		fields[key] = value
	}
	uuid, err := block.ParseUUID(fields["UUID"])
	if err != nil || uuid.IsZero() || fields["TYPE"] != "xfs" {
		return superblock{}
	}
	return superblock{uuid, fields["LABEL"]}
}

func (h *Host) reader(d device) runner {
	return runner{limit: h.readLimit, device: d.path, sys: d.sys}
}

func (h *Host) superblock(ctx context.Context, d device) (superblock, error) {
	out, err := h.reader(d).run(ctx, "blkid", "-p", "-o", "export", d.path)
	if exit, ok := errors.AsType[*exec.ExitError](err); ok && slices.Contains([]int{2, 8}, exit.ExitCode()) {
		return superblock{}, nil // none, or several; checkBlank finds out more
	}
	return parseSuperblock(out), err
}

// sighting is a device with one of Gabion's labels.
type sighting struct {
	device
	superblock
}

// search reads the superblocks of all devices at once, so that hung ones cost one time limit.
// It ignores unreadable devices, but fails if it cannot run blkid.
func (h *Host) search(ctx context.Context, devices []device) ([]sighting, error) {
	found, errs := make([]sighting, len(devices)), make([]error, len(devices))
	var wg sync.WaitGroup
	for i, d := range devices {
		found[i].device = d
		wg.Go(func() { found[i].superblock, errs[i] = h.superblock(ctx, d) })
	}
	wg.Wait()
	for _, err := range errs {
		if err != nil && !errors.Is(err, block.ErrIO) {
			return nil, err
		}
	}
	return slices.DeleteFunc(found, func(s sighting) bool { return s.label != labelReady && s.label != labelUnfinished }), nil
}

func refusal(d device, format string, args ...any) error {
	return fmt.Errorf("%w: %s was left unchanged, because %s", block.ErrPrecondition, d.path, fmt.Sprintf(format, args...))
}

// checkShape makes the checks that need no I/O.
func (d device) checkShape() error {
	holders, partitions := d.holders(), d.partitions()
	switch {
	case d.attribute("partition") != "":
		return refusal(d, "it is a partition: use a whole device, or mount a file system and name its directory")
	case len(holders) > 0:
		return refusal(d, "it is a part of %s (LVM, RAID, multipath or encryption): use the device on top, or another one", strings.Join(holders, ", "))
	case len(partitions) > 0:
		return refusal(d, "it has partitions (%s): %s", strings.Join(partitions, ", "), eraseAdvice(d))
	case d.attribute("ro") != "0":
		return refusal(d, "it is read-only: use another device")
	case d.size() < minSize:
		return refusal(d, "it has only %s: use a device of %s or more", block.FormatSize(d.size()), block.FormatSize(minSize))
	}
	return nil
}

func eraseAdvice(d device) string {
	return fmt.Sprintf("use another device or, if `lsblk -f` shows that its data is not needed, erase it with `wipefs --all %s`", d.path)
}

// checkUnused opens the device exclusively, which also detects the mounts of other namespaces.
func (d device) checkUnused() error {
	f, err := os.OpenFile(d.path, os.O_RDONLY|unix.O_EXCL, 0)
	switch {
	case errors.Is(err, unix.EBUSY):
		return refusal(d, "it is mounted, or in use as swap or by another program: use another device")
	case errors.Is(err, os.ErrPermission):
		return fmt.Errorf("%w: this process may not open %s: run it as root, and in a container with the privileged flag", block.ErrPermission, d.path)
	case err != nil:
		return refusal(d, "it cannot be opened (%v): use another device", err)
	}
	return f.Close()
}
