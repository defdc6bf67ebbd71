package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/csi/mount"
	"github.com/gabion-storage/gabion/internal/block"
)

// usageTimeout is the timeout of a usage query, unless the caller's deadline is earlier.
const usageTimeout = 5 * time.Second

// NodeGetVolumeStats implements the Node service. It bypasses the volume's operation queue, and
// omits the usage if the file system does not respond in time.
func (s *Service) NodeGetVolumeStats(ctx context.Context, in *csispec.NodeGetVolumeStatsRequest) (*csispec.NodeGetVolumeStatsResponse, error) {
	if err := required(in.GetVolumeId(), in.GetVolumePath(), "volume path"); err != nil {
		return nil, err
	}
	id, err := parseID(in.GetVolumeId())
	if err != nil {
		return nil, err
	}
	now, err := s.look(ctx, id)
	if err != nil {
		return nil, err
	}
	e, mounted := now.find(s.resolvable(in.GetVolumePath()))
	if !mounted {
		return nil, fmt.Errorf("%w: volume %s is not mounted at %s", block.ErrNotFound, id, in.GetVolumePath())
	}
	out := &csispec.NodeGetVolumeStatsResponse{}
	list := health(now.device, e)
	if e.Node != (mount.Number{}) {
		out.Usage = []*csispec.VolumeUsage{{Unit: csispec.VolumeUsage_BYTES, Total: now.device.Size}}
	} else {
		var more []trouble
		out.Usage, more = s.usage(ctx, now.device, e)
		list = append(list, more...)
	}
	message := ""
	if len(list) > 0 {
		message = list[0].message
	}
	driver.SetCondition(out, len(list) > 0, message)
	return out, nil
}

// NodeGetVolumeHealth implements the Node service.
func (s *Service) NodeGetVolumeHealth(ctx context.Context, in *csispec.NodeGetVolumeHealthRequest) (*csispec.NodeGetVolumeHealthResponse, error) {
	id, err := parseID(in.GetVolumeId())
	if err != nil {
		return nil, err
	}
	now, err := s.look(ctx, id)
	if err != nil {
		return nil, err
	}
	if !now.attached {
		return nil, fmt.Errorf("%w: volume %s is not staged on this node", block.ErrNotFound, id)
	}
	e, mounted := now.find(s.resolvable(in.GetStagingTargetPath(), in.GetVolumePublishPath()))
	if all := now.table.FileSystemOf(now.device.Number); !mounted && len(all) > 0 {
		e = all[0]
	}
	list := health(now.device, e)
	if e.Point != "" && e.Node == (mount.Number{}) {
		_, more := s.usage(ctx, now.device, e)
		list = append(list, more...)
	}
	out := &csispec.VolumeHealth{VolumeId: in.GetVolumeId()}
	for _, t := range list {
		out.HealthStatuses = append(out.HealthStatuses, &csispec.VolumeHealth_VolumeHealthEntry{Status: t.kind, Reason: t.reason, Message: t.message})
	}
	return &csispec.NodeGetVolumeHealthResponse{VolumeHealth: out}, nil
}

// trouble is one health problem of a volume on this node.
type trouble struct {
	kind            csispec.VolumeHealthErrorType
	reason, message string
}

// health lists the problems that the facts show, worst first. e may be the zero mount.
func health(d Device, e mount.Entry) (list []trouble) {
	switch c := d.Condition; c.State {
	case Failed:
		kind := csispec.VolumeHealthErrorType_INACCESSIBLE
		if c.Lost {
			kind = csispec.VolumeHealthErrorType_DATA_LOSS
		}
		list = append(list, trouble{kind, cmp.Or(c.Reason, "DeviceFailed"), c.Message})
	case Waiting:
		list = append(list, trouble{csispec.VolumeHealthErrorType_INACCESSIBLE, cmp.Or(c.Reason, "DeviceWaits"), c.Message})
	case Healthy:
	}
	if e.Point != "" && e.Node == (mount.Number{}) && e.SuperReadOnly && !d.ReadOnly {
		list = append(list, trouble{csispec.VolumeHealthErrorType_INACCESSIBLE, "FileSystemReadOnly",
			"the file system became read-only after an error: delete the pods that use it, so that it is checked and remounted"})
	}
	if e.Unreplayed {
		list = append(list, journalNotReplayed())
	}
	return list
}

// usage queries the file system, and reports a problem if it does not respond.
func (s *Service) usage(ctx context.Context, d Device, e mount.Entry) ([]*csispec.VolumeUsage, []trouble) {
	timeout := usageTimeout
	if end, ok := ctx.Deadline(); ok {
		timeout = min(timeout, time.Until(end)*3/4) // leave time to answer without the usage
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	u, err := s.askUsage(ctx, d, e.Point)
	switch {
	case errors.Is(err, context.DeadlineExceeded), errors.Is(err, context.Canceled):
		return nil, []trouble{{csispec.VolumeHealthErrorType_INACCESSIBLE, "FileSystemSilent", "the file system is not responding"}}
	case errors.Is(err, mount.ErrShutDown):
		return nil, []trouble{{csispec.VolumeHealthErrorType_INACCESSIBLE, "FileSystemFailed", err.Error() + ": delete the pods that use it, so that it is remounted"}}
	case err != nil:
		return nil, []trouble{{csispec.VolumeHealthErrorType_INACCESSIBLE, "FileSystemFailed", err.Error()}}
	}
	out := []*csispec.VolumeUsage{{Unit: csispec.VolumeUsage_BYTES, Total: u.Total, Used: u.Used, Available: u.Available}}
	if u.Inodes > 0 {
		out = append(out, &csispec.VolumeUsage{Unit: csispec.VolumeUsage_INODES, Total: u.Inodes, Used: u.InodesUsed, Available: u.InodesAvail})
	}
	if u.Errors == 0 {
		return out, nil
	}
	remedy := " and may reject writes: delete the pods that use it, so that it is checked and remounted"
	if d.ReadOnly {
		remedy = ", and a read-only volume is never checked: check its source by mounting that for writing, and clone it again"
	}
	return out, []trouble{{csispec.VolumeHealthErrorType_DEGRADED, "FileSystemErrors",
		fmt.Sprintf("the file system has recorded errors (%d since its last check)%s", u.Errors, remedy)}}
}

func (s *Service) askUsage(ctx context.Context, d Device, point string) (mount.Usage, error) {
	answer, err := s.ask(ctx, "usage", d, point, func() (any, error) { return s.cfg.Mounter.Usage(point) })
	u, _ := answer.(mount.Usage)
	return u, err
}

func (s *Service) askWritable(ctx context.Context, d Device, point string) error {
	_, err := s.ask(ctx, "writable", d, point, func() (any, error) { return nil, s.cfg.Mounter.Writable(point) })
	return err
}

// ask runs file system queries, at most one of each kind per path at a time. An unresponsive
// file system thus blocks one thread per kind, however often it is queried, and callers can time
// out. Paths do not share results, because they may have different mounts.
func (s *Service) ask(ctx context.Context, kind string, d Device, point string, query func() (any, error)) (any, error) {
	select {
	case r := <-s.queries.DoChan(kind+"\x00"+d.Volume.String()+"\x00"+point, query):
		return r.Val, r.Err
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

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
