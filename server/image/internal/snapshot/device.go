package snapshot

import (
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/vfs"
)

// chainDevice implements chain.Device.
type chainDevice struct{ *device.Device }

func (d chainDevice) Sync(sync func() error) error {
	if err := d.Err(); err != nil {
		return err
	}
	d.RecordSyncs.Add(1)
	if err := d.SyncIndex(sync); err != nil {
		return d.Fail(err)
	}
	return d.Err()
}

func (d chainDevice) WriteFailed(err error) error {
	return d.FailUnlessFull(device.Postponed(err))
}

func (d chainDevice) ReadFailed(err error) error {
	d.NoteReadError(err)
	return d.ProbeDevice(vfs.AlignedBuffer(grid.Grain))
}

// ReadDataFile reads and describes blocks of a data file, without verifying them.
func ReadDataFile(d *device.Device, f vfs.File, parts []chain.Blocks) error {
	return chain.ReadFile(chainDevice{d}, f, parts)
}
