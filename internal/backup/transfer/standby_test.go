package transfer

import (
	"context"
	"strings"
	"testing"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// creator creates every volume as requested.
type creator struct{ metapb.MetadataClient }

func (creator) CreateVolume(_ context.Context, in *metapb.CreateVolumeRequest, _ ...grpc.CallOption) (*metapb.Volume, error) {
	return &metapb.Volume{Name: in.GetName(), Claim: in.GetClaim(), Load: in.GetLoad()}, nil
}

func TestStandbyRecordsTheClaimOfItsSource(t *testing.T) {
	source := backup.Snapshot{VolumeID: "source", Size: 1 << 20, BlockSize: 4096, ClaimNamespace: "shop", ClaimName: "orders"}
	backups := []backup.Backup{{ID: "b1", State: backup.Finished, Snapshot: source}}
	v, err := Cluster{API: creator{}}.CreateStandby(t.Context(), Follow{Target: "offsite"}, backups, &metapb.CreateVolumeRequest{Name: "copy"})
	testkit.Check(t, err)
	if c := v.GetClaim(); c.GetNamespace() != "shop" || c.GetName() != "orders" {
		t.Errorf("the standby has the claim %v", c)
	}
}

func TestStandbyReportsANewerBackupThatItCannotUse(t *testing.T) {
	finished, unfinished := backup.Backup{State: backup.Finished}, backup.Backup{State: backup.Unfinished}
	for _, state := range []backup.State{backup.Incomplete, backup.Unreadable} {
		bad := backup.Backup{State: state}
		if err := Unusable("offsite", []backup.Backup{finished, bad, unfinished}); err == nil || !strings.Contains(err.Error(), string(state)) {
			t.Errorf("a newer %s backup gave %v", state, err)
		}
		if err := Unusable("offsite", []backup.Backup{bad, finished, unfinished}); err != nil {
			t.Errorf("an older %s backup gave %v", state, err)
		}
	}
}
