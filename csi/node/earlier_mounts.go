package node

import (
	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/csi/mount"
)

// Mounts outlive upgrades. An earlier release mounted a read-only device with norecovery instead of
// replaying its journal. This file has the rules for such a mount.

// journalNotReplayed is the problem that the volume's condition reports.
func journalNotReplayed() trouble {
	return trouble{csispec.VolumeHealthErrorType_DEGRADED, "JournalNotReplayed",
		"the file system's journal was not replayed, so the latest writes may be missing: " +
			"stop all pods on this node that use it at the same time (scale them to zero, or cordon the node and delete them), so that it is mounted again"}
}

// releaseUnreplayed unmounts such a mount if no pod uses it, so that the stage mounts it again.
func (s *Service) releaseUnreplayed(f *flight, now facts, r stageRequest, fs mount.Entry) (released bool, err error) {
	if !fs.Unreplayed || len(now.users(r.point)) > 0 {
		return false, nil
	}
	s.cfg.Log.Info("remounting a staged file system to replay its journal", "volume_id", r.id, "device", now.device.Path)
	return true, s.clear(f, r.point)
}
