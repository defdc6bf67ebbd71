package jobs

import (
	"errors"
	"testing"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/transfer"
)

func TestNewFormatWaitsForAllServers(t *testing.T) {
	for level, want := range map[uint32]error{metadata.LevelReplacement: block.ErrPrecondition, metadata.LevelSpace: nil} {
		state, s := metadata.New(), quietServer()
		testkit.Check(t, state.Apply(1, &metapb.Command{Level: level, Kind: &metapb.Command_InitCluster{InitCluster: &metapb.InitCluster{
			ClusterId: block.NewUUID().String(), ExtentSize: block.DefaultExtentSize, DefaultReplicas: 1,
		}}}).Err)
		s.View = state.View
		dir := t.TempDir()
		open := func() Target {
			return testkit.Must(Open(t.Context(), fileWith(dir), "offsite", transfer.OpenerAt(metadata.LevelReplacement)))
		}
		err := s.execute(t.Context(), open(), &metapb.BackupJob{Kind: &metapb.BackupJob_Upgrade_{Upgrade: &metapb.BackupJob_Upgrade{}}}, discard)
		about := backup.Snapshot{ClusterID: "c", VolumeID: "v", SnapshotID: "s", Size: 4096, BlockSize: 4096}
		b := testkit.Must(open().Create(t.Context(), about, ones{}, backup.CreateOptions{}))
		if !errors.Is(err, want) || (b.Format == 2) != (want == nil) {
			t.Errorf("at level %d, the upgrade returns %v, and the next backup has format %d", level, err, b.Format)
		}
	}
}
