package web

import (
	"bytes"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/lifecycle"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/s3test"
	"github.com/gabion-storage/gabion/raft/view"
)

// s3Site is one server whose target "default" is a bucket of a real S3 server. Its volume "db" has a
// backup schedule whose next job is days away, so any new backup replaces a lost one.
type s3Site struct {
	*site
	store   *s3test.Server
	browser *browser
	content []byte   // of db
	known   []string // the ids of its backups, oldest first
}

func TestS3FaultsOfTheBucket(t *testing.T) {
	store := s3test.Start(t)
	needTools(t)
	s := &s3Site{site: newSite(t, t.TempDir(), 1, 320*mib, "--default-replicas", "1"), store: store, browser: newBrowser(t), content: make([]byte, 6*mib)}
	s.secrets[store.SecretKey] = "the secret key of the bucket"
	// Listings follow each other by a quarter of the scrub-interval.
	targets := fmt.Sprintf("targets:\n  default: {url: 's3://%s/prod', endpoint: %q, credentials-file: %q, key-file: key, scrub-interval: 12s}\n",
		store.Bucket, store.Endpoint, store.CredentialsFile)
	testkit.Check(t, os.WriteFile(s.path("next.yaml"), []byte(targets), 0o600))
	testkit.Check(t, os.Rename(s.path("next.yaml"), s.path("targets.yaml")))
	s.ui = s.runUI(t, s.ui.credentials, "127.0.0.1:0", "--target", "default")
	s.backUpRarely(t)

	for _, c := range []struct {
		name string
		run  func(*testing.T)
	}{
		{"FlippedByte", s.flippedByte},
		{"RemovedObject", s.removedObject},
		{"LifecycleRule", s.lifecycleRule},
		{"OldObjectsExpire", s.oldObjectsExpire},
		{"EmptiedBucket", s.emptiedBucket},
	} {
		if !t.Run(c.name, c.run) {
			return
		}
	}
}

func (s *s3Site) backUpRarely(t *testing.T) {
	rand.Read(s.content)
	testkit.Check(t, os.WriteFile(s.path("db.img"), s.content, 0o600))
	s.cli(t, "volume", "import", "db", s.path("db.img"))
	s.cli(t, "volume", "set", "db", "--backup-schedule", "2s", "--backup-keep", "100")
	testkit.Eventually(t, timeout, "a scheduled backup succeeds", func() bool {
		return s.volume(t, "db").GetVolume().GetSchedules().GetBackup().GetLast() != nil
	})
	s.cli(t, "volume", "set", "db", "--backup-schedule", "7d")
	// A job that was already due can still begin, and no state shows that job. A restart ends it.
	testkit.Check(t, s.Servers[0].Stop())
	testkit.Check(t, s.Servers[0].Start(t.Context()))
	testkit.Eventually(t, timeout, "no job of the first schedule runs", func() bool {
		b := s.volume(t, "db").GetVolume().GetSchedules().GetBackup()
		return b.GetRunning() == nil && b.GetFailure() == nil && time.Until(time.Unix(0, b.GetTiming().GetDueAt())) > time.Minute
	})
	for _, b := range s.backups(t) {
		s.known = append(s.known, b.ID)
	}
}

type listedBackup struct {
	ID       string
	Uploaded int64 `json:"uploaded_bytes"`
}

func (s *s3Site) backups(t *testing.T) (list []listedBackup) {
	t.Helper()
	testkit.Check(t, json.Unmarshal([]byte(s.cli(t, "backup", "list", "-o", "json")), &list))
	return list
}

func (s *s3Site) newest() string { return s.known[len(s.known)-1] }

// awaitReplacement waits until db can be restored from a new backup, and restores that without the
// servers. It returns the bytes that the backup has uploaded.
func (s *s3Site) awaitReplacement(t *testing.T) (uploaded int64) {
	t.Helper()
	var r view.Restorability
	testkit.Succeeds(t, timeout, func() error {
		var v struct{ Restorability view.Restorability }
		testkit.Check(t, json.Unmarshal([]byte(s.cli(t, "volume", "show", "db", "-o", "json")), &v))
		if r = v.Restorability; r.State != view.Restorable || r.Problem != "" || slices.Contains(s.known, r.BackupID) {
			return fmt.Errorf("db has no new backup: %+v", r)
		}
		return nil
	})
	s.known = append(s.known, r.BackupID)
	file := s.path(r.BackupID + ".img")
	s.cli(t, "backup", "restore", r.BackupID, "--file", file, "--target", "s3://"+s.store.Bucket+"/prod",
		"--endpoint", s.store.Endpoint, "--credentials-file", s.store.CredentialsFile, "--key-file", s.path("key"))
	if !bytes.Equal(testkit.Must(os.ReadFile(file)), s.content) {
		t.Errorf("backup %s differs from the volume", r.BackupID)
	}
	list := s.backups(t)
	return list[slices.IndexFunc(list, func(b listedBackup) bool { return b.ID == r.BackupID })].Uploaded
}

// wantRepair applies a fault to one chunk, and follows the repair in one tab.
func (s *s3Site) wantRepair(t *testing.T, fault func(key string)) {
	t.Helper()
	damaged, p := s.newest(), s.browser.open(t, s.site, s.ui, "#/backups")
	p.await(catalogRow(damaged), "Finished")
	chunks := slices.DeleteFunc(s.objects(t), func(o minio.ObjectInfo) bool { return o.Size < mib })
	fault(chunks[0].Key) // the oldest, which no repair has replaced
	if uploaded := s.awaitReplacement(t); uploaded < mib || uploaded > mib+64<<10 {
		t.Errorf("the repair of one chunk has uploaded %d bytes", uploaded)
	}
	p.await(catalogRow(damaged), "Suspect")
	p.await(catalogRow(s.newest()), "Finished")
	p.inspect("backups")
	p.show("events")
	p.await("#events li", damaged, "missing or damaged")
	p.show("overview")
	p.await(healthy)
}

func catalogRow(id string) string { return fmt.Sprintf("#catalog [data-backup=%q]", id) }

// objects lists the bucket, oldest first.
func (s *s3Site) objects(t *testing.T) (all []minio.ObjectInfo) {
	t.Helper()
	for o := range s.store.Client.ListObjectsIter(t.Context(), s.store.Bucket, minio.ListObjectsOptions{Recursive: true}) {
		testkit.Check(t, o.Err)
		all = append(all, o)
	}
	slices.SortFunc(all, func(a, b minio.ObjectInfo) int { return a.LastModified.Compare(b.LastModified) })
	return all
}

func (s *s3Site) remove(t *testing.T, key string) {
	t.Helper()
	testkit.Check(t, s.store.Client.RemoveObject(t.Context(), s.store.Bucket, key, minio.RemoveObjectOptions{}))
}

// The listing is as before, so only the scrub finds this.
func (s *s3Site) flippedByte(t *testing.T) {
	s.wantRepair(t, func(key string) {
		object := testkit.Must(s.store.Client.GetObject(t.Context(), s.store.Bucket, key, minio.GetObjectOptions{}))
		defer object.Close()
		data := testkit.Must(io.ReadAll(object))
		data[len(data)/2] ^= 1
		testkit.Must(s.store.Client.PutObject(t.Context(), s.store.Bucket, key, bytes.NewReader(data), int64(len(data)), minio.PutObjectOptions{}))
	})
}

func (s *s3Site) removedObject(t *testing.T) {
	s.wantRepair(t, func(key string) { s.remove(t, key) })
}

// The S3 server itself expires a chunk.
func (s *s3Site) lifecycleRule(t *testing.T) {
	s.wantRepair(t, func(key string) {
		past := lifecycle.ExpirationDate{Time: time.Date(2020, 1, 1, 0, 0, 0, 0, time.UTC)}
		rule := lifecycle.Rule{ID: "expire", Status: "Enabled", RuleFilter: lifecycle.Filter{Prefix: key}, Expiration: lifecycle.Expiration{Date: past}}
		testkit.Check(t, s.store.Client.SetBucketLifecycle(t.Context(), s.store.Bucket, &lifecycle.Configuration{Rules: []lifecycle.Rule{rule}}))
	})
}

// A rule by age removes all that precedes the newest backup, including the configuration with the
// salt of the key. S3 counts ages in days, so the test removes those objects itself.
func (s *s3Site) oldObjectsExpire(t *testing.T) {
	all := s.objects(t)
	start := strings.Replace(s.newest(), "-", "/", 1) + ".start"
	old := all[:slices.IndexFunc(all, func(o minio.ObjectInfo) bool { return strings.HasSuffix(o.Key, start) })]
	if !strings.HasSuffix(old[0].Key, "gabion-backup.json") {
		t.Fatalf("the oldest object is %s, not the configuration", old[0].Key)
	}
	s.removeAtOnce(t, old)
	s.awaitReplacement(t)
	s.browser.open(t, s.site, s.ui, "").await(healthy)
}

// removeAtOnce removes objects while the server is stopped, so that it meets all of the loss at once.
func (s *s3Site) removeAtOnce(t *testing.T, objects []minio.ObjectInfo) {
	t.Helper()
	testkit.Check(t, s.Servers[0].Signal(syscall.SIGSTOP))
	defer s.Servers[0].Signal(syscall.SIGCONT)
	for _, o := range objects {
		s.remove(t, o.Key)
	}
}

func (s *s3Site) emptiedBucket(t *testing.T) {
	p := s.browser.open(t, s.site, s.ui, "")
	p.await(healthy)
	s.removeAtOnce(t, s.objects(t))
	s.removeAtOnce(t, s.objects(t)) // what a request in flight has written
	p.await("#view-overview", "db", "holds no repository", "gabion backup init --target default")
	p.awaitCount(healthy, 0)
	p.inspect("overview")
	list := s.browser.open(t, s.site, s.ui, "#/backups")
	list.await("#view-backups .problem", "gabion backup init")
	list.awaitCount("#catalog .badge.good", 0) // the rows of an earlier listing read "Unknown"
	list.inspect("backups")
	if status := s.cli(t, "status"); !strings.Contains(status, "0 of 1 volume can be restored") {
		t.Errorf("the status is:\n%s", status)
	}
	for _, o := range s.objects(t) { // a scrub that was under way may have left its record
		if !strings.HasSuffix(o.Key, ".scrub") && !strings.HasSuffix(o.Key, ".suspect") {
			t.Fatalf("the server has written %s without the operator's consent", o.Key)
		}
	}

	s.cli(t, "backup", "init")
	s.awaitReplacement(t)
	list.await(catalogRow(s.newest()), "Finished")
	list.awaitCount("#catalog [data-backup]", 1)
	list.show("overview")
	list.await(healthy)
}
