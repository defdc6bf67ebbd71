package loopdisk

import (
	"fmt"
	"os"
	"os/exec"
	"time"
)

// Release unmounts an image in every mount namespace, and waits until the kernel has closed it.
// The image must be the only mount on point, and have no bind mount on another directory.
//
// An unmount alone is not enough before the image is changed or mounted again. Any process on the
// machine that created a mount namespace meanwhile has a copy of the mount. The next mount would
// then reuse the old file system with its cache and its errors, or fail if the options differ.
func Release(image, point string) error {
	// A child that another test has just forked holds our descriptors until it calls exec.
	for deadline := time.Now().Add(10 * time.Second); ; time.Sleep(20 * time.Millisecond) {
		if err := run("umount", point); err == nil {
			break
		} else if time.Now().After(deadline) {
			return err
		}
	}
	// Removing a directory detaches the mounts that other namespaces have on it.
	if err := os.Remove(point); err != nil {
		return err
	}
	if err := os.Mkdir(point, 0o700); err != nil {
		return err
	}
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(20 * time.Millisecond) {
		devices, err := exec.Command("losetup", "--associated", image).Output()
		switch {
		case err != nil:
			return fmt.Errorf("listing the loop devices of %s: %w", image, err)
		case len(devices) == 0:
			return nil
		case time.Now().After(deadline):
			return fmt.Errorf("a loop device is still in use after the unmount of %s: %s", point, devices)
		}
	}
}

// Remount releases an image and mounts it again, with optional mount options.
func Remount(image, point string, options ...string) error {
	if err := Release(image, point); err != nil {
		return err
	}
	return mountImage(image, point, options...)
}
