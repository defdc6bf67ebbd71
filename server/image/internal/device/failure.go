package device

import (
	"errors"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// Failed is closed when the instance has ended; Err then says why.
func (d *Device) Failed() <-chan struct{} { return d.failed }

// Err returns why the instance ended, or nil if it has not. The only sentinel it wraps is ErrIO.
func (d *Device) Err() error {
	if !d.dead.Load() {
		return nil
	}
	return d.err
}

// ErrSync marks a failed sync, after which even ErrNoSpace means lost data.
var ErrSync = errors.New("sync failed")

// FailUnlessFull handles a failed write or sync. A write that ran out of space only returns its
// error (each block is old or new); any other failure ends the instance.
func (d *Device) FailUnlessFull(err error) error {
	if errors.Is(err, block.ErrNoSpace) && !errors.Is(err, ErrSync) {
		_, _ = d.Space.Refresh() // the estimate was too high
		return err
	}
	return d.Fail(err)
}

// FailOnIOError applies FailUnlessFull only to ErrIO, for operations that can also fail on a
// healthy device.
func (d *Device) FailOnIOError(err error) error {
	if errors.Is(err, block.ErrIO) {
		return d.FailUnlessFull(err)
	}
	return err
}

// Fail ends the instance. It removes the instance file first, so that no caller sees an error that
// a restart could forget.
func (d *Device) Fail(cause error) error {
	d.failOnce.Do(func() {
		d.abandonShadow()
		d.endInstance()
		// The cause is not wrapped: errors.Is must match ErrIO and not, for example, a sync's
		// ErrNoSpace.
		d.err = fmt.Errorf("disk %s: %w: it failed and must be reopened: %v", d.Name, block.ErrIO, cause)
		d.dead.Store(true)
		close(d.failed)
		d.Log.Error("disk failed; its replicas are unavailable until it is reopened", "disk_id", d.Name, "err", cause)
	})
	return d.Err()
}

// NoteReadError records a read error. The instance continues, but its file is removed, so that the
// next process cannot assume that no data was lost.
func (d *Device) NoteReadError(cause error) {
	if d.ReadErrors.Add(1) == 1 {
		d.Log.Error("a read failed; after a restart this disk is treated as if the machine had rebooted", "disk_id", d.Name, "err", cause)
	}
	d.endInstance()
}

func (d *Device) endInstance() {
	if err := d.instance.end(); err != nil {
		d.Log.Error("the instance file could not be removed; remove it before this server is restarted",
			"disk_id", d.Name, "err", err)
	}
}

// ProbeDevice returns an error if the device cannot read gabion.json into the aligned buffer p.
func (d *Device) ProbeDevice(p []byte) error {
	f, err := d.Dir.Open(DiskFile, vfs.ReadOnly|vfs.Direct)
	if err != nil {
		return OnlyIO(err)
	}
	defer f.Close()
	_, err = f.ReadAt(p, 0)
	return OnlyIO(err)
}

// NeverOpens reports whether a failed open of an image or a chain is not worth repeating.
func NeverOpens(err error) bool {
	return errors.Is(err, block.ErrCorrupt) || errors.Is(err, block.ErrFormat)
}

// MissingIsCorrupt maps ErrNotFound to ErrCorrupt. An image directory is created atomically, so a
// missing file means damage.
func MissingIsCorrupt(err error) error {
	if errors.Is(err, block.ErrNotFound) {
		return fmt.Errorf("%w: %w", block.ErrCorrupt, err)
	}
	return err
}

// Unless drops an error that matches a tolerated one.
func Unless(err, tolerated error) error {
	if errors.Is(err, tolerated) {
		return nil
	}
	return err
}

// Postponed turns a lack of descriptors or memory into ErrNoSpace, which loses nothing: the stale
// bits stay set, and the next checkpoint tries again.
func Postponed(err error) error {
	if errors.Is(err, block.ErrUnavailable) {
		return fmt.Errorf("%w: %v", block.ErrNoSpace, err)
	}
	return err
}

// OnlyIO drops the errors of optional work, except those that concern the whole disk.
func OnlyIO(err error) error {
	if errors.Is(err, block.ErrIO) {
		return err
	}
	return nil
}

// SyncFailed ends the instance after a failed sync.
func (d *Device) SyncFailed(err error) error { return d.Fail(fmt.Errorf("%w: %w", ErrSync, err)) }
