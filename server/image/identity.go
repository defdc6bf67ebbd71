package image

import (
	"errors"
	"fmt"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/plain"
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

// Failed is closed when the instance has ended; Err then says why.
func (d *Disk) Failed() <-chan struct{} { return d.device.Failed() }

// Err returns why the instance ended, or nil if it has not. The only sentinel it wraps is ErrIO.
func (d *Disk) Err() error { return d.device.Err() }

// Check ends the instance if the path no longer leads to the files that were opened: a lost mount,
// a replaced directory or unlinked files. The owner calls it every few seconds. An error that only
// prevents the check (too many open files, no memory) does not end the instance.
func (d *Disk) Check() error {
	if err := d.device.Enter(); err != nil {
		return err
	}
	defer d.device.Leave()
	err := d.compare()
	if err == nil || errors.Is(err, block.ErrUnavailable) {
		return err
	}
	return d.device.Fail(err)
}

func (d *Disk) compare() error {
	dir, err := d.fs.OpenDir(d.path)
	if err != nil {
		return err
	}
	defer dir.Close()
	where, err := dir.Identity()
	if err != nil {
		return err
	}
	if where != d.where {
		return fmt.Errorf("%s resolves to a different directory or mount than when it was opened", d.path)
	}
	info, err := dir.Stat(device.DiskFile)
	if err != nil {
		return err
	}
	raw, err := vfs.ReadFile(dir, device.DiskFile, device.JSONLimit)
	if err != nil {
		return err
	}
	if info.Inode != d.inode || !slices.Equal(raw, d.raw) {
		return fmt.Errorf("%s was replaced", device.DiskFile)
	}
	for _, h := range d.histories.All() {
		if err := h.Compare(); err != nil {
			return err
		}
	}
	for _, h := range d.all() {
		if err := h.compare(); err != nil {
			return err
		}
	}
	return nil
}

// compare checks that an open image's file names still refer to its open files. It skips an image
// that is being opened, created or quarantined, which can take indefinitely on a hung disk.
func (h *holder) compare() error {
	if !h.mu.TryLock() {
		return nil
	}
	defer h.mu.Unlock()
	i := h.img.Load()
	if i == nil {
		return nil
	}
	return i.disk.device.InDir(i.handle.Name, func(dir vfs.Dir) error {
		err := i.content.Maintain(func(p *plain.Image) error { return device.SameFile(dir, datafile.FileName, p.Data.Raw) })
		return errors.Join(err, i.index.CheckFile(dir))
	})
}
