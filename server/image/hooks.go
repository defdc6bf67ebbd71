package image

import "github.com/gabion-storage/gabion/internal/block"

// Hooks are a disk's calls to its owner. Each may be nil.
type Hooks struct {
	// Go starts the steps of posted operations that may block. It must not run the task itself. By
	// default a new goroutine runs each.
	Go func(task func())
	// FoundDamage is called when DamagedChains or DamagedImages may have grown. It must not block.
	FoundDamage func()
	// UnshareBelow returns the used fraction of the disk up to which a preallocated volume copies
	// its shared blocks. It must not block. By default that is 1, which leaves only the disk's own
	// mark.
	UnshareBelow func(block.VolumeID) float64
}

func (d *Disk) setHooks(h *Hooks) {
	d.foundDamage = func() {}
	if h != nil && h.Go != nil {
		d.device.Spawn = h.Go
	}
	if h != nil && h.FoundDamage != nil {
		d.foundDamage = h.FoundDamage
	}
	d.unshareBelow = func(block.VolumeID) float64 { return 1 }
	if h != nil && h.UnshareBelow != nil {
		d.unshareBelow = h.UnshareBelow
	}
}
