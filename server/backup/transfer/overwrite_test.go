package transfer

import (
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// unchangingVolume is a metadata service whose only volume stays as it is.
type unchangingVolume struct {
	metapb.MetadataClient
	volume *metapb.Volume
}

func (s unchangingVolume) GetVolume(ctx context.Context, _ *metapb.GetVolumeRequest, _ ...grpc.CallOption) (*metapb.GetVolumeResponse, error) {
	return &metapb.GetVolumeResponse{Volume: s.volume}, ctx.Err()
}

func TestWaitForARestoreInPlaceGivesItsCauseOnce(t *testing.T) {
	for permanent, want := range map[bool]string{false: "try again: why", true: "revert the volume to snapshot kept: why"} {
		synctest.Test(t, func(t *testing.T) {
			v := &metapb.Volume{
				Overwrite: &metapb.Overwrite{SnapshotId: "kept", Running: true},
				Load:      &metapb.Load{Failure: "why", Permanent: permanent},
			}
			var notices []string
			c := Cluster{API: unchangingVolume{volume: v}, Notice: func(text string) { notices = append(notices, text) }}
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			_, err := c.awaitOverwrite(ctx, v, func(backup.Progress) error { return nil })
			if err == nil || len(notices) != 1 || !strings.HasSuffix(notices[0], want) {
				t.Errorf("%v after %q, want %q", err, notices, want)
			}
		})
	}
}

// expiringBackup is a catalogue with one backup.
type expiringBackup struct{ expired bool }

func (b *expiringBackup) Get(context.Context, string) (backup.Backup, error) {
	if b.expired {
		return backup.Backup{}, block.ErrNotFound
	}
	return backup.Backup{}, nil
}

// overwriteCounter is a metadata service that accepts every restore in place.
type overwriteCounter struct {
	metapb.MetadataClient
	begun int
}

func (s *overwriteCounter) OverwriteVolume(context.Context, *metapb.OverwriteVolumeRequest, ...grpc.CallOption) (*metapb.Volume, error) {
	s.begun++
	return new(metapb.Volume), nil
}

func TestNothingIsDiscardedForABackupThatExpiresDuringItsCheck(t *testing.T) {
	for _, expires := range []bool{false, true} {
		api, repo := new(overwriteCounter), new(expiringBackup)
		_, err := Cluster{API: api}.beginOverwrite(t.Context(), repo, backup.Backup{ID: "b"}, new(metapb.Volume), &metapb.OverwriteVolumeRequest{Discard: true}, func(_, _ bool) error {
			repo.expired = expires
			return nil
		})
		if errors.Is(err, errNoBackup) != expires || (api.begun == 0) != expires {
			t.Errorf("the backup expires: %t; %d restores began, with the error %v", expires, api.begun, err)
		}
	}
}

func TestADiscardReadsEverythingUnlessNothingCanBeLost(t *testing.T) {
	onDisk, removed := []*metapb.Place{{}, {Node: "n1", Unreachable: true}}, []*metapb.Place{{}}
	discarded := &metapb.Volume{Overwrite: &metapb.Overwrite{Running: true, Discarded: true}}
	for name, c := range map[string]struct {
		volume          *metapb.GetVolumeResponse
		sample, suspect bool
		every           int64
	}{
		"a disk may return":    {volume: &metapb.GetVolumeResponse{Places: onDisk}, every: 1},
		"the disks are gone":   {volume: &metapb.GetVolumeResponse{Places: removed}, every: 129},
		"it was never written": {volume: &metapb.GetVolumeResponse{}, every: 129},
		"it was discarded":     {volume: &metapb.GetVolumeResponse{Places: onDisk, Volume: discarded}, every: 129},
		"only an estimate":     {volume: &metapb.GetVolumeResponse{Places: onDisk}, sample: true, every: 129},
		"a suspect backup":     {volume: &metapb.GetVolumeResponse{}, suspect: true, every: 1},
	} {
		if got := readBeforeDiscard(backup.Backup{Data: 2 << 40, Suspect: c.suspect}, c.volume, c.sample); got != c.every {
			t.Errorf("%s: it reads one chunk of %d, want %d", name, got, c.every)
		}
	}
}
