package mount

import (
	"errors"
	"fmt"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/child"
)

// Hold keeps a device open until release is called, so that its number is not reused even if it is
// disconnected. The open is not exclusive, so tools and mounts can claim the device. release
// returns once the device is closed. Like any open or close, both may block on the device.
func (l *Linux) Hold(device string) (release func(), err error) {
	release, err = children().Hold(task{Do: doHold, Device: device})
	switch failed, ok := errors.AsType[*child.ProcessError](err); {
	case !ok:
		return release, err
	case failed.NoAnswer:
		return nil, fmt.Errorf("%w: the child process that holds %s open has exited: %w", block.ErrUnavailable, device, err)
	}
	return nil, fmt.Errorf("%w: holding %s: %w", block.ErrUnavailable, device, err)
}

// hold opens a device for as long as this process lives.
func hold(device string) error {
	if _, err := unix.Open(device, unix.O_RDONLY|unix.O_CLOEXEC, 0); err != nil {
		return fmt.Errorf("%w: device %s: %w", block.ErrUnavailable, device, err)
	}
	return nil
}
