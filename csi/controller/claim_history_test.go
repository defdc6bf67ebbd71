package controller

import (
	"maps"
	"testing"

	"github.com/gabion-storage/gabion/internal/backup"
)

func TestUnreadableBackupIsUnrelatedOnlyByEvidence(t *testing.T) {
	of := func(id, namespace, name string) backup.Backup {
		return backup.Backup{ID: id, State: backup.Finished, Snapshot: backup.Snapshot{VolumeID: id[:1], ClaimNamespace: namespace, ClaimName: name}}
	}
	unreadable := func(id string) backup.Backup { return backup.Backup{ID: id, State: backup.Unreadable} }
	unrelated := map[string]bool{}
	for _, r := range backup.History([]backup.Backup{
		unreadable("a-0"), of("a-1", "shop", "data"), of("a-2", "", ""),
		unreadable("b-0"), of("b-1", "other", "data"), of("c-1", "shop", "logs"),
		unreadable("d-0"),
	}, "shop/data") {
		unrelated[r.ID] = r.Unrelated
	}
	if want := map[string]bool{"a-0": false, "a-1": false, "a-2": false, "b-0": true, "d-0": false}; !maps.Equal(unrelated, want) {
		t.Errorf("got %v, want %v", unrelated, want)
	}
}

func TestBackupWithoutAClaimCountsForItsVolume(t *testing.T) {
	of := func(id, volume, namespace, name string) backup.Backup {
		return backup.Backup{ID: id, State: backup.Finished, Snapshot: backup.Snapshot{VolumeID: volume, ClaimNamespace: namespace, ClaimName: name}}
	}
	var got string
	for _, r := range backup.History([]backup.Backup{
		of("a-0", "a", "", ""), of("a-1", "a", "shop", "data"), of("a-2", "a", "", ""), of("a-3", "a", "shop", "logs"),
		of("a-4", "same group", "", ""), of("b-0", "b", "", ""),
	}, "shop/data") {
		got += r.ID + " "
	}
	if got != "a-0 a-1 a-2 " {
		t.Errorf("got %s", got)
	}
}
