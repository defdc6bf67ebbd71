package transfer

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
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

// An earlier release let a restore by hand create a volume with a claim's name.
func TestStandbyDoesNotChooseBetweenAClaimAndItsNamesake(t *testing.T) {
	claim := backup.Backup{ID: "b1", State: backup.Finished}
	claim.VolumeID, claim.ClaimNamespace, claim.ClaimName, claim.CreatedAt, claim.TakenAt = "a", "shop", "orders", time.Unix(1, 0), time.Unix(2, 0)
	restored := backup.Backup{ID: "b2", State: backup.Finished}
	restored.VolumeID, restored.VolumeName, restored.RestoredFrom, restored.CreatedAt, restored.TakenAt = "b", "shop/orders", "b1", time.Unix(3, 0), time.Unix(4, 0)
	f := Follow{Target: "offsite", Source: "shop/orders"}
	if b, err := f.newest([]backup.Backup{claim, restored}); !errors.Is(err, block.ErrInvalid) {
		t.Errorf("the standby follows %q, %v", b.ID, err)
	}
	restored.ClaimNamespace, restored.ClaimName = "shop", "orders"
	if b, err := f.newest([]backup.Backup{claim, restored}); b.ID != "b2" {
		t.Errorf("once the restored volume has the claim, the standby follows %q, %v", b.ID, err)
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
