package image

import (
	"errors"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
	"github.com/gabion-storage/gabion/server/vfs"
)

const diskType = "gabion-disk"

// Identity is the content of a disk's gabion.json.
type Identity struct {
	Disk     block.DiskID
	Cluster  block.ClusterID
	Format   int
	Geometry block.Geometry
	Epoch    block.MetadataEpoch // of the last server that opened the disk
}

type diskJSON struct {
	Type       string          `json:"type"`
	Format     int             `json:"format"`
	Disk       block.DiskID    `json:"disk"`
	Cluster    block.ClusterID `json:"cluster"`
	ExtentSize int64           `json:"extent_size"`

	Epoch block.MetadataEpoch `json:"epoch,omitzero"`
}

func (i Identity) encode() []byte {
	return device.EncodeJSON(diskJSON{Type: diskType, Format: i.Format, Disk: i.Disk, Cluster: i.Cluster, ExtentSize: i.Geometry.ExtentSize, Epoch: i.Epoch})
}

// decodeIdentity reads gabion.json. ErrFormat: newer or foreign. ErrCorrupt: damaged.
func decodeIdentity(p []byte) (Identity, error) {
	var j diskJSON
	if err := device.DecodeJSON(p, diskType, &j); err != nil {
		return Identity{}, err
	}
	id := Identity{Disk: j.Disk, Cluster: j.Cluster, Format: j.Format, Geometry: block.Geometry{ExtentSize: j.ExtentSize}, Epoch: j.Epoch}
	if err := id.Geometry.Validate(); err != nil || id.Disk.IsZero() || id.Cluster.IsZero() {
		return Identity{}, fmt.Errorf("%w: an id is missing or the extent size is invalid", block.ErrCorrupt)
	}
	return id, nil
}

// Description is the content of volume.json.
type Description = volume.Description

// readIdentity is Probe for an open directory. raw is the unparsed file.
func readIdentity(dir vfs.Dir, path string) (id Identity, raw []byte, err error) {
	raw, err = vfs.ReadFile(dir, device.DiskFile, device.JSONLimit)
	if errors.Is(err, block.ErrTooLarge) {
		err = fmt.Errorf("%w: %w", block.ErrFormat, err)
	}
	if err != nil {
		return Identity{}, nil, fmt.Errorf("disk %s: %w", path, err)
	}
	id, err = decodeIdentity(raw)
	if err != nil {
		return Identity{}, nil, fmt.Errorf("disk %s: %s: %w", path, device.DiskFile, err)
	}
	return id, raw, nil
}

// PreallocateKey has the value "true" in the Description.Policy of a preallocated volume.
const PreallocateKey = volume.PreallocateKey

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
