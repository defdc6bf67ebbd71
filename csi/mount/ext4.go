package mount

import (
	"encoding/binary"
	"errors"
	"fmt"
	"os"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
)

// Check makes the repairs that need no confirmation. XFS recovers at mount time by replaying its
// log, which this package never clears. An ext4 is left with an error count of 0, so that any later
// count means that the mount has had an error.
func (l *Linux) Check(device string, t FS) error {
	if t != Ext4 {
		return nil
	}
	if err := perform(task{Do: doRecover, Device: device}); err != nil {
		return err
	}
	if err := e2fsck("-p", device); err != nil {
		return err
	}
	// A journal replay can clear the error flag, and e2fsck then skips the check.
	if count, err := errorCountCall().Run(device); err != nil || count == 0 {
		return err
	}
	return e2fsck("-pf", device)
}

func e2fsck(options, device string) error {
	const corrected, left, refused = 1 | 2, 4, 8
	o, err := run("e2fsck", options, device)
	switch {
	case err != nil:
		return err
	case o.code&^corrected == 0:
		return nil
	case o.code&left != 0:
		return fmt.Errorf("%w: %s has errors that need manual repair: attach the volume elsewhere and run e2fsck: %s",
			block.ErrCorrupt, device, o.text)
	case o.code&refused != 0:
		return fmt.Errorf("%w: e2fsck could not check %s: %s", block.ErrIO, device, o.text)
	}
	return fmt.Errorf("%w: e2fsck %s: %s (exit code %d)", block.ErrIO, device, o.text, o.code)
}

// recoverExt4 lets the kernel replay the journal, with a read-only mount. If writes fail, as on a
// full disk, the kernel keeps the journal, whereas e2fsck would empty it. Any other problem is left
// to e2fsck.
func recoverExt4(device string) error {
	const needsRecovery = 0x4
	if features, err := incompatibleFeatures.read(device); err != nil || features&needsRecovery == 0 {
		return nil // a mount would then discard whatever the journal has
	}
	f := FileSystem{Device: device, Type: Ext4, ReadOnly: true}
	err := discard(open(f, append(parameters(f), parameter{key: "errors", value: "remount-ro"})))
	if errors.Is(err, unix.EIO) || errors.Is(err, unix.ENOSPC) {
		return fmt.Errorf("%w: cannot replay the journal of %s: make room if a disk of the volume is full, "+
			"or else attach the volume elsewhere and run e2fsck", block.ErrIO, device)
	}
	return nil
}

// superblockField is the position of a 32-bit field on the device of an ext4.
type superblockField int64

const (
	incompatibleFeatures superblockField = 1024 + 0x60
	errorCount           superblockField = 1024 + 0x194
)

func (at superblockField) read(device string) (uint32, error) {
	var value [4]byte
	f, err := os.Open(device)
	if err == nil {
		defer f.Close()
		_, err = f.ReadAt(value[:], int64(at))
	}
	if err != nil {
		return 0, fmt.Errorf("%w: the superblock of %s: %w", block.ErrIO, device, err)
	}
	return binary.LittleEndian.Uint32(value[:]), nil
}
