package image

import (
	"time"

	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

// chainDevice implements chain.Device.
type chainDevice struct{ disk *device }

func (v chainDevice) Sync(sync func() error) error {
	d := v.disk
	if err := d.Err(); err != nil {
		return err
	}
	d.recordSyncs.Add(1)
	if err := d.queue.runIndex(sync); err != nil {
		return d.fail(err)
	}
	return d.Err()
}

func (v chainDevice) WriteFailed(err error) error { return v.disk.failUnlessFull(postponed(err)) }

func (v chainDevice) ReadFailed(err error) error {
	v.disk.noteReadError(err)
	return v.disk.probeDevice(vfs.AlignedBuffer(grid.Grain))
}

func (v chainDevice) Room(bytes int64) error { return v.disk.room(bytes) }

func (v chainDevice) Available() int64 { return v.disk.available() }

func (v chainDevice) Free() int64 { return v.disk.free() }

func (v chainDevice) Advanced(began time.Time) { v.disk.queue.advanced(began) }

// readDataFile reads and describes blocks of a data file, without verifying them.
func readDataFile(d *device, f vfs.File, parts []chain.Blocks) error {
	return chain.ReadFile(chainDevice{d}, f, parts)
}
