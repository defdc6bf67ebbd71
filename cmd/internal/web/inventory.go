package web

import (
	"context"
	"time"

	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// inventory is what the lists of events, groups and backups need to know about the cluster. Unlike
// site.volumes, it includes deleted volumes, and does not make the leader work out their health.
type inventory struct {
	began   time.Time         // it may lack volumes that are newer
	claims  map[string]string // by volume id
	live    map[string]bool   // by volume id: it is not deleted
	targets map[string]bool   // that a volume or a backup policy uses
}

func (s *site) readInventory(ctx context.Context) (inventory, error) {
	out := inventory{time.Now(), map[string]string{}, map[string]bool{}, map[string]bool{}}
	for _, deleted := range []bool{false, true} {
		err := apiclient.VolumePages(ctx, s.Cluster, &metapb.ListVolumesRequest{Deleted: deleted, MaxEntries: listingPage}, func(page *metapb.ListVolumesResponse) {
			for _, v := range page.GetVolumes() {
				out.claims[v.GetId()], out.live[v.GetId()] = v.GetClaim().Text(), v.GetDeletion() == nil
				out.targets[targetOf(v)] = true
			}
		})
		if err != nil {
			return inventory{}, err
		}
	}
	r, err := s.Cluster.ListBackupPolicies(ctx, &metapb.ListBackupPoliciesRequest{})
	if err != nil {
		return inventory{}, err
	}
	for _, use := range r.GetPolicies() {
		out.targets[scheduledTarget(use.GetPolicy().GetSettings())] = true
	}
	delete(out.targets, "")
	return out, nil
}
