package mount

import (
	"encoding/json"
	"errors"
	"fmt"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/server/block"
)

// Hold keeps a device open until release is called, so that its number is not reused even if it is
// disconnected. The open is not exclusive, so tools and mounts can claim the device. release
// returns once the device is closed. Like any open or close, both may block on the device.
func (l *Linux) Hold(device string) (release func(), err error) {
	cmd, err := child(task{Do: doHold, Device: device})
	if err != nil {
		return nil, err
	}
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	in, inErr := cmd.StdinPipe() // the pipe closes if this process dies, which ends the child
	out, outErr := cmd.StdoutPipe()
	if err = errors.Join(inErr, outErr); err == nil {
		err = cmd.Start()
	}
	if err != nil {
		return nil, fmt.Errorf("%w: holding %s: %w", block.ErrUnavailable, device, err)
	}
	release = func() { _ = in.Close(); _ = cmd.Wait() }
	var a answer
	if err := json.NewDecoder(out).Decode(&a); err != nil {
		release()
		return nil, fmt.Errorf("%w: the child process that holds %s open has exited: %w", block.ErrUnavailable, device, err)
	}
	if err := a.err(); err != nil {
		release()
		return nil, err
	}
	return release, nil
}

// hold opens a device for as long as this process lives.
func hold(device string) error {
	if _, err := unix.Open(device, unix.O_RDONLY|unix.O_CLOEXEC, 0); err != nil {
		return fmt.Errorf("%w: device %s: %w", block.ErrUnavailable, device, err)
	}
	return nil
}
