package storagenode

import (
	"cmp"
	"context"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/primary/core"
)

// resigned counts resignations by volume.
type resigned struct {
	metapb.MetadataClient
	volumes map[string]int
}

func (r resigned) Resign(_ context.Context, in *metapb.ResignRequest, _ ...grpc.CallOption) (*metapb.ResignResponse, error) {
	r.volumes[in.GetVolumeId()]++
	return &metapb.ResignResponse{Node: "n2"}, nil
}

// H41: a primary resigns if it reaches no other replica or its disk hangs. It does not resign for
// isolation while a remote replica is in sync or resyncing, or no request is blocked. It never
// resigns if there is no other replica.
func TestH41PrimaryIsTheSickOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		status := func(id byte, blocked int, elsewhere ...core.ReportedState) core.VolumeStatus {
			s := core.VolumeStatus{ID: block.VolumeID{UUID: block.UUID{id}}, Blocked: blocked}
			for _, state := range elsewhere {
				s.Replicas = append(s.Replicas, core.ReplicaStatus{State: state})
			}
			return s
		}
		sick, passes := status(1, 3, core.StateUnreachable, core.StateOut), status(2, 3, core.StateUnreachable)
		hung, alone := status(7, 0, core.StateIn), status(8, 0)
		hung.Hung, alone.Hung = true, true
		began, given := time.Now(), resigned{volumes: map[string]int{}}
		a := &resigner{
			impaired: func() map[block.VolumeID]metapb.Disk_Impairment { return nil },
			node:     "n1", client: given, log: slog.New(slog.DiscardHandler),
			remoteReplicas: func(v core.VolumeStatus) []core.ReplicaStatus { return v.Replicas },
			volumes: func() []core.VolumeStatus {
				all := []core.VolumeStatus{
					sick, status(3, 3, core.StateUnreachable, core.StateIn), status(4, 3, core.StateUnreachable, core.StateResyncing), status(5, 0, core.StateUnreachable), status(6, 3),
					hung, alone,
				}
				if time.Since(began)%isolationTimeout < isolationTimeout/2 {
					all = append(all, passes)
				}
				return all
			},
		}
		ctx, cancel := context.WithTimeout(t.Context(), hungDiskTimeout+isolationTimeout/2)
		defer cancel()
		a.run(ctx)
		if v := given.volumes; v[sick.ID.String()] != 3 || v[hung.ID.String()] != 1 || len(v) != 2 {
			t.Errorf("given up: %v; %s was to be three times, and %s once", v, sick.ID, hung.ID)
		}
	})
}

// Between two writes of a very slow disk, its volumes count as hung for a moment.
func TestSlowDiskThatSeemsHungAtTimes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		id, began, given := block.VolumeID{UUID: block.UUID{1}}, time.Now(), resigned{volumes: map[string]int{}}
		a := &resigner{
			node: "n1", client: given, log: slog.New(slog.DiscardHandler),
			impaired: func() map[block.VolumeID]metapb.Disk_Impairment {
				return map[block.VolumeID]metapb.Disk_Impairment{id: metapb.Disk_SLOW}
			},
			remoteReplicas: func(v core.VolumeStatus) []core.ReplicaStatus { return v.Replicas },
			volumes: func() []core.VolumeStatus {
				hung := time.Since(began)%(3500*time.Millisecond) > 2500*time.Millisecond
				return []core.VolumeStatus{{ID: id, Hung: hung, Replicas: []core.ReplicaStatus{{State: core.StateIn}}}}
			},
		}
		ctx, cancel := context.WithTimeout(t.Context(), slowVerdictsTimeout+time.Second)
		defer cancel()
		if a.run(ctx); given.volumes[id.String()] != 1 {
			t.Errorf("resignations: %v", given.volumes)
		}
	})
}

// A server resigns at once only if it has seen that another replica is faster than its hung disk.
func TestResignationNeedsAFasterReplica(t *testing.T) {
	a := &resigner{remoteReplicas: func(v core.VolumeStatus) []core.ReplicaStatus { return v.Replicas }}
	for name, c := range map[string]struct {
		status  core.VolumeStatus
		replica core.ReplicaStatus
		disk    metapb.Disk_Impairment
		want    time.Duration // 0: it does not resign
	}{
		"others complete writes":   {core.VolumeStatus{Hung: true}, core.ReplicaStatus{State: core.StateIn}, metapb.Disk_HUNG, resignCheckInterval},
		"others may hang too":      {core.VolumeStatus{}, core.ReplicaStatus{State: core.StateIn}, metapb.Disk_HUNG, hungVerdictsTimeout},
		"all disks stall":          {core.VolumeStatus{Blocked: 1}, core.ReplicaStatus{State: core.StateUnreachable}, metapb.Disk_HUNG, hungVerdictsTimeout},
		"only its disk is slow":    {core.VolumeStatus{}, core.ReplicaStatus{State: core.StateIn}, metapb.Disk_SLOW, slowVerdictsTimeout},
		"all disks are slow":       {core.VolumeStatus{}, core.ReplicaStatus{State: core.StateIn, Lags: true}, metapb.Disk_SLOW, 0},
		"a slow replica is sealed": {core.VolumeStatus{Blocked: 1}, core.ReplicaStatus{State: core.StateUnreachable, Returning: true}, 0, 0},
	} {
		c.status.Replicas = []core.ReplicaStatus{c.replica}
		if reasons := a.diagnose(c.status, c.disk); len(reasons) > 1 || cmp.Or(reasons...).limit != c.want {
			t.Errorf("%s: %v, want %v", name, reasons, c.want)
		}
	}
}
