package jobs

import (
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func deletion(id string) *metapb.BackupJob {
	return &metapb.BackupJob{Kind: &metapb.BackupJob_Delete_{Delete: &metapb.BackupJob_Delete{BackupId: id}}}
}

// backUpInto starts a repository with the backup of a VolumeSnapshot.
func backUpInto(t *testing.T, dir, cluster string) (Target, string) {
	target := openIn(t, dir)
	about := backup.Snapshot{ClusterID: cluster, VolumeID: "v", SnapshotID: "s", SnapshotName: csiSnapshotPrefix + "s", Size: 4096, BlockSize: 4096}
	return target, testkit.Must(target.Create(t.Context(), about, ones{}, backup.CreateOptions{})).ID
}

// asBucket opens a directory through S3. It denies that a key exists if hidden says so, except in
// listings.
func asBucket(t *testing.T, dir string, hidden func(key string) bool) *backup.Repository {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		key := strings.TrimPrefix(r.URL.Path, "/bucket/")
		path := filepath.Join(dir, key)
		switch _, err := os.Stat(path); {
		case r.URL.Query().Has("list-type"):
			fmt.Fprint(w, "<ListBucketResult>")
			fs.WalkDir(os.DirFS(dir), ".", func(key string, d fs.DirEntry, err error) error {
				if err == nil && !d.IsDir() && strings.HasPrefix(key, r.URL.Query().Get("prefix")) {
					fmt.Fprintf(w, "<Contents><Key>%s</Key></Contents>", key)
				}
				return nil
			})
			fmt.Fprint(w, "<IsTruncated>false</IsTruncated></ListBucketResult>")
		case r.Method == http.MethodPut: // only markers, whose content does not matter
			os.MkdirAll(filepath.Dir(path), 0o700)
			os.WriteFile(path, []byte("marker"), 0o600)
			w.Header().Set("ETag", `"1"`)
		case r.Method == http.MethodDelete:
			os.Remove(path)
			w.WriteHeader(http.StatusNoContent)
		case err != nil || hidden(key):
			http.Error(w, "<Error><Code>NoSuchKey</Code></Error>", http.StatusNotFound)
		default:
			w.Header().Set("ETag", `"1"`)
			http.ServeFile(w, r, path)
		}
	}))
	t.Cleanup(server.Close)
	t.Setenv("AWS_ACCESS_KEY_ID", "test")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "test")
	t.Setenv("AWS_SESSION_TOKEN", "")
	return testkit.Must(backup.Open(t.Context(), backup.Target{URL: "s3://bucket", Endpoint: server.URL, Region: "test"}))
}

func TestFalseAbsenceLiftsNoGuard(t *testing.T) {
	for _, denials := range []int64{2, 4, 1000} {
		dir := t.TempDir()
		direct, id := backUpInto(t, dir, "c")
		var reads atomic.Int64
		guarded := Target{MinAge: time.Hour, Repository: asBucket(t, dir, func(key string) bool {
			return strings.Contains(key, id[9:]+".") && reads.Add(1) <= denials
		})}
		err := quietServer().execute(t.Context(), guarded, deletion(id), discard)
		if _, damage := direct.Verify(t.Context(), id, nil); err == nil || damage != nil {
			t.Errorf("after %d denials, the deletion returned %v, and the verification %v", denials, err, damage)
		}
	}
}

func TestRepeatedDeletionFreesTheRest(t *testing.T) {
	dir := t.TempDir()
	target, id := backUpInto(t, dir, "c")
	records := filepath.Join(dir, "backups", strings.Replace(id, "-", "/", 1))
	testkit.Check(t, os.Remove(records+".start"))
	testkit.Check(t, quietServer().execute(t.Context(), target, deletion(id), discard))
	if _, err := os.Stat(records + ".manifest"); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("the manifest remains: %v", err)
	}
}
