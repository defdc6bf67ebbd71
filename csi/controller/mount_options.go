package controller

import (
	"cmp"
	"slices"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/csi/mount"
	"github.com/gabion-storage/gabion/internal/nfsoption"
)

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
