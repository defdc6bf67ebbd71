package share

import (
	"fmt"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// The methods in this file serve the host's shutdown.

// Stalled returns the volumes whose mounts have waited for an exporter for longer than limit.
func (s *Service) Stalled(limit time.Duration) (ids []block.VolumeID) {
	for _, v := range s.all() {
		if v.relay.Status().Waiting > limit {
			ids = append(ids, v.id)
		}
	}
	return ids
}

// Connected reports whether the kernel's client uses a relay. It does so until the last unmount,
// which may be in a container's namespace.
func (s *Service) Connected() bool {
	return slices.ContainsFunc(s.all(), func(v *volume) bool { return v.relay.Status().Connected })
}

// GiveUp fails the I/O of those volumes that are shared, and ends their exports on this node.
func (s *Service) GiveUp(ids []block.VolumeID, reason string) {
	for _, id := range ids {
		if v := s.find(id.String()); v != nil {
			v.abandon(reason)
			if _, e := v.current(); e != nil {
				e.stop(fmt.Errorf("%w: %s", block.ErrShutdown, reason))
			}
		}
	}
}
