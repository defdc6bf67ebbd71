package share

import (
	"context"
	"slices"
	"time"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/csi/node"
	"github.com/gabion-storage/gabion/internal/process"
)

// usageTimeout is the timeout of a usage query, unless the caller's deadline is earlier.
const usageTimeout = 5 * time.Second

// wasAbandoned is the problem of an abandoned mount.
const wasAbandoned = "its I/O fails, because it is no longer published to this node or has exceeded the outage limit: delete the pods on this node that use it"

// health is a volume's state on this node. Its values are those of the metric gabion_share_health.
type health int

const (
	healthy health = iota
	waiting
	abandoned
	degraded
)

// health returns a volume's state, and the reason and the message of its problem.
func (v *volume) health() (h health, reason, message string) {
	v.mu.Lock()
	outage := v.state.GetOutage()
	if v.failure != nil { // this node knows better
		outage = ""
	}
	v.mu.Unlock()
	switch r, _ := v.report(); {
	case v.relay.Abandoned():
		return abandoned, "MountAbandoned", wasAbandoned
	case outage != "" && !v.relay.Status().Served():
		return waiting, "ExporterUnreachable", "I/O waits and resumes automatically. " + outage
	case r.GetBlocked():
		return waiting, "ExporterUnreachable", "I/O waits and resumes automatically, because this node " + r.GetProblem()
	case r.GetProblem() != "":
		return degraded, "ExportProblem", "this node " + r.GetProblem()
	}
	return healthy, "", ""
}

// NodeGetVolumeStats implements the Node service. It omits the usage if no server answers in time.
func (s *Service) NodeGetVolumeStats(ctx context.Context, in *csispec.NodeGetVolumeStatsRequest) (*csispec.NodeGetVolumeStatsResponse, error) {
	v := s.find(in.GetVolumeId())
	if v == nil || in.GetVolumePath() == "" {
		return s.NodeServer.NodeGetVolumeStats(ctx, in)
	}
	if err := v.mountedAt(in.GetVolumePath()); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, usageTimeout)
	defer cancel()
	out := &csispec.NodeGetVolumeStatsResponse{}
	u, err := v.client.usage(ctx)
	_, _, message := v.health()
	switch {
	case err == nil:
		out.Usage = []*csispec.VolumeUsage{
			{Unit: csispec.VolumeUsage_BYTES, Total: u.Total, Used: u.Used, Available: u.Available},
			{Unit: csispec.VolumeUsage_INODES, Total: u.Inodes, Used: u.InodesUsed, Available: u.InodesAvail},
		}
	case message == "":
		message = "the file system is not responding: " + err.Error()
	}
	driver.SetCondition(out, message != "", message)
	return out, nil
}

// NodeGetVolumeHealth implements the Node service.
func (s *Service) NodeGetVolumeHealth(ctx context.Context, in *csispec.NodeGetVolumeHealthRequest) (*csispec.NodeGetVolumeHealthResponse, error) {
	v := s.find(in.GetVolumeId())
	if v == nil {
		return s.NodeServer.NodeGetVolumeHealth(ctx, in)
	}
	out := &csispec.VolumeHealth{VolumeId: in.GetVolumeId()}
	if h, reason, message := v.health(); h != healthy {
		entry := &csispec.VolumeHealth_VolumeHealthEntry{Status: csispec.VolumeHealthErrorType_INACCESSIBLE, Reason: reason, Message: message}
		if h == degraded {
			entry.Status = csispec.VolumeHealthErrorType_DEGRADED
		}
		out.HealthStatuses = append(out.HealthStatuses, entry)
	}
	return &csispec.NodeGetVolumeHealthResponse{VolumeHealth: out}, nil
}

// Survey replaces the status of each shared volume's device with that of its mounts.
func (s *Service) Survey(list []node.Status) []node.Status {
	for _, v := range s.all() {
		list = slices.DeleteFunc(list, func(status node.Status) bool { return status.Volume == v.id })
		if all, staged, _ := v.client.mounts(v.id.String()); staged {
			_, reason, message := v.health()
			list = append(list, node.Status{Volume: v.id, Mounts: all.Points(), Reason: reason, Message: message})
		}
	}
	return list
}

// Metrics reports the state of the shared volumes.
func (s *Service) Metrics(m process.Scrape) {
	for _, v := range s.all() {
		h, _, _ := v.health()
		v.mu.Lock()
		exporting, exports := 0.0, float64(v.exports)
		if v.export != nil {
			exporting = 1
		}
		v.mu.Unlock()
		id := v.id.String()
		m.Gauge("share_health", "State of a shared file system on this node. 0: working; 1: I/O waits for an exporter; 2: I/O fails permanently; 3: its export here has a problem.", "volume_id").Set(float64(h), id)
		m.Gauge("share_exporting", "1 if this node exports a shared file system.", "volume_id").Set(exporting, id)
		m.Counter("share_exports_total", "Times that this node has started to serve a shared file system.", "volume_id").Set(exports, id)
	}
}
