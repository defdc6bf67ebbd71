package controller

import (
	"cmp"
	"fmt"
	"slices"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/csi/mount"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/nfsoption"
)

// mode is how a volume may be used: one node or several, writing or reading.
type mode struct {
	single bool // one node at a time
	reads  bool // no node writes
	shared bool // a node writes while others use the volume
	sole   bool // with shared: only one node writes
	nfs    bool // with shared: they use a file system, which only one node can mount directly
}

// modes are the supported access modes.
var modes = map[csispec.VolumeCapability_AccessMode_Mode]mode{
	csispec.VolumeCapability_AccessMode_SINGLE_NODE_WRITER:        {single: true},
	csispec.VolumeCapability_AccessMode_SINGLE_NODE_SINGLE_WRITER: {single: true},
	csispec.VolumeCapability_AccessMode_SINGLE_NODE_MULTI_WRITER:  {single: true},
	csispec.VolumeCapability_AccessMode_SINGLE_NODE_READER_ONLY:   {single: true, reads: true},
	csispec.VolumeCapability_AccessMode_MULTI_NODE_READER_ONLY:    {reads: true},
	csispec.VolumeCapability_AccessMode_MULTI_NODE_SINGLE_WRITER:  {shared: true, sole: true},
	csispec.VolumeCapability_AccessMode_MULTI_NODE_MULTI_WRITER:   {shared: true},
}

// fsTypes maps each supported file system to its minimum volume size.
var fsTypes = map[string]int64{"ext4": minExt4, "xfs": minXFS}

const defaultFSType = "ext4"

// supported returns the mode of a capability, or ErrInvalid with the supported alternatives.
// Create, Publish and Validate all use it, so they agree.
func (c *Controller) supported(capability *csispec.VolumeCapability) (mode, error) {
	m, err := modeOf(capability)
	switch wanted := capability.GetAccessMode().GetMode(); {
	case err != nil, !m.nfs:
	case m.sole:
		err = fmt.Errorf("%w: access mode %s needs a raw block volume (volumeMode: Block)", block.ErrInvalid, wanted)
	case !c.NFS:
		err = fmt.Errorf("%w: access mode %s needs a raw block volume (ReadWriteMany with volumeMode: Block), because shared file systems are off: "+
			"set the chart value nfs.enabled, or start the driver with --nfs", block.ErrInvalid, wanted)
	}
	return m, err
}

func modeOf(c *csispec.VolumeCapability) (mode, error) {
	if c == nil {
		return mode{}, fmt.Errorf("%w: the request has no volume capability", block.ErrInvalid)
	}
	switch access := c.GetAccessType().(type) {
	case *csispec.VolumeCapability_Block:
	case *csispec.VolumeCapability_Mount:
		if fs := fsTypeOf(c); fs != "" && fsTypes[fs] == 0 {
			return mode{}, fmt.Errorf("%w: file system %.40q is not supported: use ext4 or xfs", block.ErrInvalid, fs)
		}
		if access.Mount.GetVolumeMountGroup() != "" {
			return mode{}, fmt.Errorf("%w: a mount group is not supported: ext4 and xfs are mounted without one", block.ErrInvalid)
		}
	default:
		return mode{}, fmt.Errorf("%w: a volume capability has no access type: specify block or mount", block.ErrInvalid)
	}
	wanted := c.GetAccessMode().GetMode()
	m, ok := modes[wanted]
	if !ok {
		return mode{}, fmt.Errorf("%w: access mode %s is unknown to this driver", block.ErrInvalid, wanted)
	}
	m.nfs = m.shared && c.GetMount() != nil
	return m, nil
}

// allSupported checks that the list is not empty and that each capability is supported.
func (c *Controller) allSupported(list []*csispec.VolumeCapability) error {
	if len(list) == 0 {
		return fmt.Errorf("%w: the request names no volume capability", block.ErrInvalid)
	}
	for _, capability := range list {
		if _, err := c.supported(capability); err != nil {
			return err
		}
	}
	return nil
}

// minimum returns the smallest volume size that satisfies all capabilities. fsType applies to those
// that name no file system.
func minimum(list []*csispec.VolumeCapability, fsType string) int64 {
	size := int64(minRaw)
	for _, c := range list {
		if c.GetMount() != nil {
			size = max(size, fsTypes[cmp.Or(fsTypeOf(c), fsType, defaultFSType)])
		}
	}
	return size
}

// checkMountOptions refuses the options that every node would refuse. Kubernetes copies a class's
// options into the PersistentVolume, so correcting the class helps only before the volume exists.
// fsType applies to the capabilities that name no file system.
func checkMountOptions(list []*csispec.VolumeCapability, fsType string) error {
	// Each access mode of a claim is a capability, and all have the same options.
	shared := slices.ContainsFunc(list, func(c *csispec.VolumeCapability) bool { return modes[c.GetAccessMode().GetMode()].shared })
	for _, c := range list {
		fs, flags := mount.FS(cmp.Or(fsTypeOf(c), fsType, defaultFSType)), c.GetMount().GetMountFlags()
		if shared {
			if _, err := mount.ParseOptions(fs, nfsoption.Without(flags)); err != nil {
				return nfsoption.Explain(err)
			}
		} else if _, err := mount.ParseOptions(fs, flags); err != nil {
			return err
		}
	}
	return nil
}
