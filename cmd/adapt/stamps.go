package adapt

import (
	"context"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/primary"
)

var _ primary.StampReporter = Metadata{}

// ReportStamps implements primary.StampReporter.
func (m Metadata) ReportStamps(ctx context.Context, reports []primary.ReportStamps) error {
	_, err := m.API.ReportStamps(ctx, StampsRequest(reports...))
	return err
}

// StampsRequest converts reports to their API request, which is also the command that the Raft log
// stores.
func StampsRequest(reports ...primary.ReportStamps) *metapb.ReportStampsRequest {
	req := new(metapb.ReportStampsRequest)
	for _, report := range reports {
		v := &metapb.VolumeStamps{VolumeId: report.Fence.Volume.String(), Generation: uint64(report.Fence.Generation)}
		for _, r := range report.Replicas {
			replica := &metapb.ReplicaStamp{DiskId: r.Disk.String(), Stamp: uint64(r.Stamp)}
			if r.RolledBack {
				replica.RolledBackVersion = uint64(report.Fence.Version)
			}
			v.Replicas = append(v.Replicas, replica)
		}
		req.Volumes = append(req.Volumes, v)
	}
	return req
}
