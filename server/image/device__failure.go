package image

import (
	"errors"
	"fmt"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// Failed is closed when the instance has ended; Err then says why.
func (d *device) Failed() <-chan struct{} { return d.failed }

// Err returns why the instance ended, or nil if it has not. The only sentinel it wraps is ErrIO.
func (d *device) Err() error {
	if !d.dead.Load() {
		return nil
	}
	return d.err
}

// errSync marks a failed sync, after which even ErrNoSpace means lost data.
var errSync = errors.New("sync failed")

// failUnlessFull handles a failed write or sync. A write that ran out of space only returns its
// error (each block is old or new); any other failure ends the instance.
func (d *device) failUnlessFull(err error) error {
	if errors.Is(err, block.ErrNoSpace) && !errors.Is(err, errSync) {
		_, _ = d.space.refresh() // the estimate was too high
		return err
	}
	return d.fail(err)
}

// failOnIOError applies failUnlessFull only to ErrIO, for operations that can also fail on a
// healthy device.
func (d *device) failOnIOError(err error) error {
	if errors.Is(err, block.ErrIO) {
		return d.failUnlessFull(err)
	}
	return err
}

// fail ends the instance. It removes the instance file first, so that no caller sees an error that
// a restart could forget.
func (d *device) fail(cause error) error {
	d.failOnce.Do(func() {
		if err := d.instance.end(); err != nil {
			d.log.Error("the instance file could not be removed; remove it before this server is restarted",
				"disk_id", d.name, "err", err)
		}
		// The cause is not wrapped: errors.Is must match ErrIO and not, for example, a sync's
		// ErrNoSpace.
		d.err = fmt.Errorf("disk %s: %w: it failed and must be reopened: %v", d.name, block.ErrIO, cause)
		d.dead.Store(true)
		close(d.failed)
		d.log.Error("disk failed; its replicas are unavailable until it is reopened", "disk_id", d.name, "err", cause)
	})
	return d.Err()
}

// noteReadError records a read error. The instance continues, but its file is removed, so that the
// next process cannot assume that no data was lost.
func (d *device) noteReadError(cause error) {
	if d.readErrors.Add(1) == 1 {
		d.log.Error("a read failed; after a restart this disk is treated as if the machine had rebooted", "disk_id", d.name, "err", cause)
	}
	if err := d.instance.end(); err != nil {
		d.log.Error("the instance file could not be removed; remove it before this server is restarted",
			"disk_id", d.name, "err", err)
	}
}

// probeDevice returns an error if the device cannot read gabion.json into the aligned buffer p.
func (d *device) probeDevice(p []byte) error {
	f, err := d.dir.Open(diskFile, vfs.ReadOnly|vfs.Direct)
	if err != nil {
		return onlyIO(err)
	}
	defer f.Close()
	_, err = f.ReadAt(p, 0)
	return onlyIO(err)
}

// neverOpens reports whether a failed open of an image or a chain is not worth repeating.
func neverOpens(err error) bool {
	return errors.Is(err, block.ErrCorrupt) || errors.Is(err, block.ErrFormat)
}

// missingIsCorrupt maps ErrNotFound to ErrCorrupt. An image directory is created atomically, so a
// missing file means damage.
func missingIsCorrupt(err error) error {
	if errors.Is(err, block.ErrNotFound) {
		return fmt.Errorf("%w: %w", block.ErrCorrupt, err)
	}
	return err
}

func unlessMissing(err error) error {
	if errors.Is(err, block.ErrNotFound) {
		return nil
	}
	return err
}

// postponed turns a lack of descriptors or memory into ErrNoSpace, which loses nothing: the stale
// bits stay set, and the next checkpoint tries again.
func postponed(err error) error {
	if errors.Is(err, block.ErrUnavailable) {
		return fmt.Errorf("%w: %v", block.ErrNoSpace, err)
	}
	return err
}

// onlyIO drops the errors of optional work, except those that concern the whole disk.
func onlyIO(err error) error {
	if errors.Is(err, block.ErrIO) {
		return err
	}
	return nil
}

// syncFailed ends the instance after a failed sync.
func (d *device) syncFailed(err error) error { return d.fail(fmt.Errorf("%w: %w", errSync, err)) }
