package placement

import (
	"fmt"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// maxNamedTypes bounds the list of disk types in a message.
const maxNamedTypes = 16

// withDisksFor returns the cluster with only the disks of the type that a policy asks for.
func (c Cluster) withDisksFor(p *metapb.Policy) Cluster {
	if p.GetDiskType() != "" {
		c.Disks = slices.DeleteFunc(slices.Clone(c.Disks), func(d *metapb.Disk) bool { return !OfType(d, p) })
	}
	return c
}

// ofType returns the provisioned space that must be on the disks that a policy asks for.
func (p Provisioned) ofType(policy *metapb.Policy) Provisioned {
	if policy.GetDiskType() == "" {
		return p
	}
	return p.Types[policy.DiskType]
}

// checkDiskType returns ErrInvalid, listing the known types, if no node has a disk of the type that
// a policy asks for.
func (c Cluster) checkDiskType(p *metapb.Policy) error {
	if p.GetDiskType() == "" {
		return nil
	}
	var known []string
	for _, d := range c.Disks {
		if d.Node != "" && DiskType(d) != "" {
			known = append(known, DiskType(d))
		}
	}
	if slices.Contains(known, p.DiskType) {
		return nil
	}
	if known == nil {
		return fmt.Errorf("%w: unknown disk type %q: no disk has a type yet; assign types with `gabion disk set DISK --type %s`",
			block.ErrInvalid, p.DiskType, text.ShellWord(p.DiskType))
	}
	slices.Sort(known)
	known = text.Abridge(slices.Compact(known), maxNamedTypes, "and others that `gabion disk list` shows")
	return fmt.Errorf("%w: unknown disk type %q: the cluster's types are %s", block.ErrInvalid, p.DiskType, strings.Join(known, ", "))
}

// countingType adds to a refusal, if there is one, that only disks of the policy's type counted.
func countingType(p *metapb.Policy, err error) error {
	if err == nil || p.GetDiskType() == "" {
		return err
	}
	return fmt.Errorf("%w (only disks of type %q count)", err, p.DiskType)
}

// CapacityFor returns the remaining space for volumes with a policy: in a rack or, if rack is
// empty, wherever the policy allows. It is zero for an unknown disk type.
func (c Cluster) CapacityFor(provisioned Provisioned, p *metapb.Policy, rack string) Capacity {
	capacity := func(c Cluster, provisioned Provisioned) Capacity {
		if rack == "" && p.GetAccess() == metapb.Policy_SAME_RACK {
			return c.CapacityOfRacks(provisioned, int(p.GetReplicas()))
		}
		return c.Capacity(provisioned, rack, int(p.GetReplicas()))
	}
	all := capacity(c, provisioned)
	if p.GetDiskType() == "" {
		return all
	}
	typed := capacity(c.withDisksFor(p), provisioned.Types[p.DiskType])
	return Capacity{Available: min(all.Available, typed.Available), MaximumVolumeSize: min(all.MaximumVolumeSize, typed.MaximumVolumeSize)}
}
