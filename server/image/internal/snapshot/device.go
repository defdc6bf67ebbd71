package snapshot

import (
	"time"

	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

// chainDevice implements chain.Device.
type chainDevice struct{ disk *device.Device }

func (v chainDevice) Sync(sync func() error) error {
	d := v.disk
	if err := d.Err(); err != nil {
		return err
	}
	d.RecordSyncs.Add(1)
	if err := d.Queue.RunIndex(sync); err != nil {
		return d.Fail(err)
	}
	return d.Err()
}

func (v chainDevice) WriteFailed(err error) error {
	return v.disk.FailUnlessFull(device.Postponed(err))
}

func (v chainDevice) ReadFailed(err error) error {
	v.disk.NoteReadError(err)
	return v.disk.ProbeDevice(vfs.AlignedBuffer(grid.Grain))
}

func (v chainDevice) Room(bytes int64) error { return v.disk.Room(bytes) }

func (v chainDevice) Available() int64 { return v.disk.Available() }

func (v chainDevice) Free() int64 { return v.disk.Free() }

func (v chainDevice) Advanced(began time.Time) { v.disk.Queue.Advanced(began) }

// ReadDataFile reads and describes blocks of a data file, without verifying them.
func ReadDataFile(d *device.Device, f vfs.File, parts []chain.Blocks) error {
	return chain.ReadFile(chainDevice{d}, f, parts)
}
