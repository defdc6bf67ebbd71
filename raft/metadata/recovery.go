package metadata

import (
	"fmt"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

// closed reports whether a quorum recovery has yet to learn the volume's state from the disks. Until
// then its size, members and extent groups may be out of date, and nothing may act on them.
func (v *volume) closed() bool { return v.Recovery != nil }

// recovered returns ErrUnavailable for a closed volume.
func (v *volume) recovered() error {
	if v.closed() {
		return fmt.Errorf("%w: %s %q is closed until the quorum recovery has checked its disks: see `gabion recovery status`",
			block.ErrUnavailable, kindOf(v.Volume), v.Name)
	}
	return nil
}

func (d *draft) applyRecovery(*metapb.RecoveryCommand) error { return block.ErrUnsupported }

func checkRecovery(v *View, vol *volume) error {
	if vol.closed() && (v.epoch == 0 || !vol.unserved() || vol.pending() || len(vol.attachments)+len(vol.Cuts) > 0 ||
		vol.move != nil || vol.Loading() && !vol.Load.Suspended || vol.Integrity.GetRunning() != nil) {
		return broken("volume %q is closed in epoch %d, but in use", vol.Name, v.epoch)
	}
	return nil
}
