package controller

import (
	"cmp"
	"fmt"
	"slices"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/csi/mount"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/nfsoption"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metapb"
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

// Sizes in bytes, multiples of block.SizeQuantum.
const (
	// defaultSize applies when a request names no size.
	defaultSize = 10 << 30
	// Minimum volume sizes. For file systems, they are sizes that mkfs accepts.
	minRaw  = 1 << 20
	minExt4 = 16 << 20
	minXFS  = 300 << 20
)

// outOfRange reports an unsatisfiable size.
func outOfRange(format string, args ...any) error {
	return text.Error(block.ErrTooLarge, fmt.Sprintf(format, args...))
}

// span is a validated capacity range; a limit of 0 means none.
type span struct{ required, limit int64 }

func spanOf(r *csispec.CapacityRange) (span, error) {
	s := span{r.GetRequiredBytes(), r.GetLimitBytes()}
	switch {
	case s.required < 0 || s.limit < 0:
		return s, outOfRange("the capacity range has a negative size: required %d, limit %d", s.required, s.limit)
	case s.limit > 0 && s.limit < s.required:
		return s, outOfRange("the capacity range is empty: required %d bytes, limit %d", s.required, s.limit)
	case s.required > block.MaxVolumeSize:
		return s, outOfRange("%s is required; the largest volume is %s", block.FormatSize(s.required), block.FormatSize(block.MaxVolumeSize))
	}
	return s, nil
}

// has reports whether size is within the range.
func (s span) has(size int64) bool { return size >= s.required && (s.limit == 0 || size <= s.limit) }

// pick chooses the size of a new volume: within the range, and at least minimum.
func (s span) pick(minimum int64) (int64, error) {
	size := max(s.required, minimum)
	if s.required == 0 {
		size = defaultSize
		if s.limit > 0 {
			size = min(size, s.limit-s.limit%block.SizeQuantum)
		}
		size = max(size, minimum)
	}
	size = roundUp(size)
	if !s.has(size) {
		return 0, outOfRange("the requested limit is %d bytes, but the next valid size is %d (at least %d, in steps of %d): raise the limit",
			s.limit, size, minimum, block.SizeQuantum)
	}
	return size, nil
}

// roundUp rounds n, at most block.MaxVolumeSize, up to a valid volume size.
func roundUp(n int64) int64 {
	return (n + block.SizeQuantum - 1) / block.SizeQuantum * block.SizeQuantum
}

// racksOf returns the racks that a volume must be reachable from, in order of preference. It skips
// terms without the rack key, which come from nodes with another version or key set. If no term
// names a rack, any rack is acceptable, unless the volume must be confined to one.
func racksOf(r *csispec.TopologyRequirement, access metapb.Policy_Access) ([]string, error) {
	requisite, preferred := segments(r.GetRequisite()), segments(r.GetPreferred())
	var racks []string
	for _, rack := range slices.Concat(preferred, requisite) {
		if !slices.Contains(racks, rack) && (len(requisite) == 0 || slices.Contains(requisite, rack)) {
			racks = append(racks, rack)
		}
	}
	if slices.Contains(racks, "") {
		return nil, fmt.Errorf("%w: the topology segment %s is empty", block.ErrInvalid, driver.TopologyRack)
	}
	if len(racks) == 0 && access == metapb.Policy_SAME_RACK && len(r.GetRequisite())+len(r.GetPreferred()) > 0 {
		return nil, fmt.Errorf("%w: the volume must be in one rack (access: rack), but no requested topology has the key %s: "+
			"check that those nodes have a rack label, and that the node plugin is running on them", block.ErrNoSpace, driver.TopologyRack)
	}
	return racks, nil
}

func segments(terms []*csispec.Topology) (racks []string) {
	for _, t := range terms {
		if rack, ok := t.GetSegments()[driver.TopologyRack]; ok {
			racks = append(racks, rack)
		}
	}
	return racks
}

// topologyOf returns the topology that can reach a volume; nil means everywhere.
func topologyOf(v *metapb.Volume) []*csispec.Topology {
	if v.Wanted().GetAccess() != metapb.Policy_SAME_RACK || v.GetRack() == "" {
		return nil
	}
	return []*csispec.Topology{{Segments: map[string]string{driver.TopologyRack: v.GetRack()}}}
}
