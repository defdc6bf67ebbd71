package image

import "github.com/gabion-storage/gabion/server/block"

// This file turns checksums on and off; see "Switching on and off" in CHECKSUMS.md.

// SetChecksums turns verification and maintenance of checksums on or off. No other operation may be
// running. Turning them on durably upgrades the index to version 2.
func (i *Image) SetChecksums(on bool) error {
	if err := i.enter(); err != nil {
		return err
	}
	defer i.leave()
	if i.logged != nil {
		i.logged.verifies.Store(on)
		i.logged.layer.SetChecked(on)
		return nil
	}
	i.mode.Lock()
	defer i.mode.Unlock()
	if err := i.index.setSumming(on); err != nil {
		return err
	}
	i.sums.verifies.Store(on)
	return nil
}

// verifies reports whether checksums are on.
func (i *Image) verifies() bool {
	if i.logged != nil {
		return i.logged.verifies.Load()
	}
	return i.sums.on()
}

// dropSums is a hook of the index.
func (i *Image) dropSums(e block.ExtentIndex) error {
	defer i.backlog.examine(i.index.rangeOf(e)) // to reserve its pages again
	return i.sums.forget(e, true)
}
