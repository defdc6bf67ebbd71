package node

import (
	"context"

	"github.com/gabion-storage/gabion/csi/mount"
	"github.com/gabion-storage/gabion/internal/block"
)

// Status is the health of a volume that is mounted on this node.
type Status struct {
	Volume  block.VolumeID
	Mounts  []string // its staging and target paths
	Reason  string   // of its worst problem, in CamelCase; empty if it is healthy
	Message string   // that problem and its remedy
}

// Survey returns the status of those devices that are mounted. It bypasses their operation queues,
// and waits a few seconds at most for each file system.
func (s *Service) Survey(ctx context.Context, devices []Device) (list []Status, err error) {
	table, err := s.cfg.Mounter.Table()
	if err != nil {
		return nil, err
	}
	for _, d := range devices {
		if mounts := (facts{device: d, attached: true, table: table}).users(); len(mounts) > 0 {
			status := Status{Volume: d.Volume, Mounts: mounts.Points()}
			status.Reason, status.Message = s.worst(ctx, d, mounts[0])
			list = append(list, status)
		}
	}
	return list, ctx.Err()
}

// worst describes the worst problem of a mounted device.
func (s *Service) worst(ctx context.Context, d Device, e mount.Entry) (reason, message string) {
	switch d.Condition.State {
	case Failed:
		return "DeviceFailed", "its device has failed (" + d.Condition.Message + "): delete the pods that use it, so that it is attached again"
	case Waiting:
		return "DeviceDisconnected", "I/O waits for a server (" + d.Condition.Message + ") and resumes automatically: see `gabion status`"
	case Healthy:
	}
	list := health(d, e)
	if len(list) == 0 && e.Node == (mount.Number{}) {
		_, list = s.usage(ctx, d, e)
	}
	if len(list) == 0 {
		return "", ""
	}
	return list[0].reason, list[0].message
}
