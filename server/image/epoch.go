package image

import (
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/vfs"
)

// CheckEpoch returns ErrPrecondition unless a server of a metadata epoch may use the disk: the disk
// must be in that epoch, or in one with a lower number.
func (i Identity) CheckEpoch(server block.MetadataEpoch) error {
	if i.Epoch == server || i.Epoch.Number < server.Number {
		return nil
	}
	return fmt.Errorf("%w: it was used in metadata epoch %s, which this server's epoch %s does not follow: "+
		"move raft/ out of --data, and --join a server of the disk's epoch; "+
		"if none is left, run `gabion metadata recover --data DIR --after-epoch %d`", block.ErrPrecondition, i.Epoch, server, i.Epoch.Number)
}

// enterEpoch durably records the server's epoch in gabion.json, so that no server of an earlier
// epoch opens the disk again. Binaries without epochs refuse the unknown field. The disk is locked.
func (d *Disk) enterEpoch(server block.MetadataEpoch) error {
	err := d.identity.CheckEpoch(server)
	if err == nil && d.identity.Epoch != server {
		d.identity.Epoch = server
		d.raw = d.identity.encode()
		err = vfs.Replace(d.device.Dir, device.DiskFile, d.raw)
	}
	if err != nil {
		return fmt.Errorf("disk %s at %s: %w", d.device.Name, d.path, err)
	}
	return nil
}
