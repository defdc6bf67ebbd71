package cluster_test

import (
	"context"
	"encoding/json"
	"fmt"
	"iter"
	"maps"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/s3test"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

func policyOfVolume(t *testing.T, s *cluster.Server, name string) *metapb.Policy {
	return testkit.Must(api(t, s).GetVolume(t.Context(), &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Name: name}})).GetVolume().GetPolicy()
}

// awaitDeleted waits until the target shows exactly these volumes as deleted.
func (s *provenSite) awaitDeleted(t *testing.T, want ...string) {
	t.Helper()
	testkit.Succeeds(t, 2*timeout, func() error {
		var list []backup.Backup
		var got []string
		testkit.Check(t, json.Unmarshal([]byte(cli(t, s.Server, "backup", "list", "-o", "json")), &list))
		for _, b := range list {
			if !b.DeletedAt.IsZero() {
				got = append(got, b.VolumeName)
			}
		}
		if slices.Sort(got); !slices.Equal(got, want) {
			return fmt.Errorf("the deleted volumes are %v, want %v", got, want)
		}
		return nil
	})
}

func TestOneCommandRestoresACluster(t *testing.T) {
	t.Parallel()
	old := newProvenSite(t)
	cli(t, old.Server, "volume", "set", "db", "--iops", "5000", "--throughput", "900MiB/s", "--snapshot-schedule", "@yearly", "--backup-schedule", "7d", "--on-full", "error")
	others := []string{"clone", "gone", "log"}
	for _, name := range others {
		cli(t, old.Server, "volume", "import", name, imageFile(t, noise(2, 0, mib)))
	}
	for _, name := range append(others, "db") {
		defaultVault.create(t, old.Server, name)
	}
	now := time.Now()
	earlier, changed := now.Format(time.RFC3339Nano), slices.Concat(noise(3, 0, 4096), old.content[4096:])
	testkit.Eventually(t, timeout, "a snapshot's date, which may be a tick early, is later", func() bool { return time.Since(now) > time.Second })
	useVolume(t, old.Server, "db", func(c *client.Client) { testkit.Must(c.WriteAt(changed[:4096], 0)) })
	defaultVault.create(t, old.Server, "db")
	policy := policyOfVolume(t, old.Server, "db")

	cli(t, old.Server, "backup", "restore", "db", "copy", "--before", earlier, "--iops", "unlimited")
	sameBytes(t, "the copy", bytesOf(t, old.Server, "copy"), old.content)
	if p := policyOfVolume(t, old.Server, "copy"); p.SetsSchedules() || p.GetIops() != 0 || p.GetThroughput() != policy.GetThroughput() {
		t.Errorf("a copy beside its original has the policy {%v}", p)
	}
	mentions(t, cliRefuses(t, old.Server, 1, "backup", "restore", "dbb"), "no volume of that name")
	mentions(t, cliRefuses(t, old.Server, 1, "backup", "restore", "db", "x", "--before", "2020-01-01"), "--before")

	for _, name := range others {
		cli(t, old.Server, "volume", "delete", name)
	}
	cli(t, old.Server, "volume", "purge", "gone")
	old.awaitDeleted(t, others...)
	cli(t, old.Server, "volume", "undelete", "log")
	old.awaitDeleted(t, "clone", "gone")
	old.Kill()

	s := start(t, "--default-replicas", "3", "--backup-targets", old.targets) // one server cannot meet that default
	for range 2 {
		if out := cli(t, s, "backup", "restore", "--all"); out != "volume log (1MiB) is ready\nvolume db (6MiB) is ready\n" {
			t.Errorf("the output is:\n%s", out)
		}
		defaultVault.create(t, s, "db")
	}
	sameBytes(t, "db", bytesOf(t, s, "db"), changed)
	if differences := policyOfVolume(t, s, "db").Differences(policy); len(differences) > 0 {
		t.Errorf("the policy differs: %v", differences)
	}
	mentions(t, cliRefuses(t, s, 1, "backup", "restore", "--all", "--prefix", "x-"), "--cluster")
	mentions(t, cliRefuses(t, s, 1, "backup", "restore", "db", "x"), "--cluster")

	mentions(t, cli(t, s, "backup", "restore", "--all", "--prefix", "then-", "--before", earlier, "--default-policy", "--replicas", "1"), "then-clone", "then-gone", "then-log")
	sameBytes(t, "the earlier db", bytesOf(t, s, "then-db"), old.content)
	if p := policyOfVolume(t, s, "then-db"); p.SetsSchedules() || p.GetIops() != 0 {
		t.Errorf("the default policy is {%v}", p)
	}
}

func TestRestoreByNameResumesAfterANewerBackup(t *testing.T) {
	t.Parallel()
	s, content := start(t, "--default-replicas", "1"), noise(1, 0, 24*mib)
	v, _ := directoryVault(t)
	cli(t, s, "volume", "import", "db", imageFile(t, content))
	first := v.create(t, s, "db")
	restore := v.command("restore", "db", "copy", "--throughput", "5MiB/s")
	killWhen(t, s, restore, partlyLoaded(t, s, "copy"))
	useVolume(t, s, "db", func(c *client.Client) { testkit.Check(t, c.Trim(23*mib, mib)) })
	v.create(t, s, "db")
	mentions(t, diagnostics(t, s, restore), "resumes from backup "+first.ID)
	cli(t, s, "volume", "set", "copy", "--throughput", "unlimited")
	sameBytes(t, "the copy", bytesOf(t, s, "copy"), content)
}

// requestsBeside counts the S3 requests of each operation, when db has so many backups and so many
// other volumes have one. The leader's surveys read no data, and run at their own times.
func requestsBeside(t *testing.T, history int) map[string]int64 {
	store := s3test.Start(t)
	var requests atomic.Int64
	proxy := store.Proxy(func(r *http.Request) {
		if !strings.HasSuffix(r.URL.Path, "gabion-backup.json") { // which the leader's probes read
			requests.Add(1)
		}
	})
	defer proxy.Close()
	file := filepath.Join(tempDir(t), "targets.yaml")
	writeTarget(t, file, "s3://"+store.Bucket, "endpoint: '"+proxy.URL+"'", "credentials-file: "+store.CredentialsFile)
	s := rig.Start(t, rig.Spec{Servers: 1, Flags: []string{"--backup-targets", file, "--default-replicas", "1"}}).Servers[0]
	defer s.Kill()
	cli(t, s, "volume", "import", "db", imageFile(t, noise(1, 0, mib)))
	oldest := defaultVault.create(t, s, "db")
	repo := testkit.Must(backup.Open(t.Context(), backup.Target{URL: "s3://" + store.Bucket, Endpoint: store.Endpoint, CredentialsFile: store.CredentialsFile}))
	about := testkit.Must(repo.Get(t.Context(), oldest.ID)).Snapshot
	for i := range history {
		own, other := about, about
		own.SnapshotID = block.NewUUID().String()
		other.VolumeID, other.VolumeName = block.NewUUID().String(), fmt.Sprint("other", i)
		testkit.Must(repo.Create(t.Context(), own, blankSource{}, backup.CreateOptions{}))
		testkit.Must(repo.Create(t.Context(), other, blankSource{}, backup.CreateOptions{}))
	}
	claims := newProvisioner(t, s)
	claims.provision("pvc-orders", "shop", "orders", mib)
	defaultVault.create(t, s, "pvc-orders") // the leader then reads the new backups once
	defaultVault.create(t, s, "db")

	counts := map[string]int64{}
	for i := range 3 { // the least count has no survey of the leader's own
		for operation, run := range map[string]func(){
			"a backup":          func() { defaultVault.create(t, s, "db") },
			"a restore by name": func() { cli(t, s, "backup", "restore", "db", fmt.Sprint("copy", i)) },
			"an expiry":         func() { cli(t, s, "backup", "delete", testkit.Must(repo.List(t.Context(), about.VolumeID))[1].ID) },
			"a live restore": func() {
				cli(t, s, "backup", "restore", "db", fmt.Sprint("live", i), "--live")
				awaitFill(t, s, fmt.Sprint("live", i))
			},
			"a new claim": func() {
				in := claimRequest(fmt.Sprint("pvc-", i), "shop", fmt.Sprint("new", i), mib)
				maps.Copy(in.Parameters, map[string]string{"restoreTarget": "default", "restoreBackup": "latest", "restoreMissing": "empty", "restoreRepository": repo.ID()})
				claims.create(in)
			},
			"a restored claim": func() {
				in := claimRequest(fmt.Sprint("pvc-restored-", i), "shop", "orders", mib)
				maps.Copy(in.Parameters, map[string]string{"restoreTarget": "default", "restoreBackup": "latest"})
				testkit.Eventually(t, time.Minute, "the claim is restored", func() bool {
					_, err := claims.csi.CreateVolume(t.Context(), in)
					return err == nil
				})
			},
		} {
			before := requests.Load()
			if run(); i == 0 || requests.Load()-before < counts[operation] {
				counts[operation] = requests.Load() - before
			}
		}
	}
	return counts
}

// blankSource is a snapshot without data, or without changes.
type blankSource struct{ backup.Source }

func (blankSource) Comparable(context.Context, string) (bool, error) { return true, nil }

func (blankSource) Changes(context.Context, string, int64) iter.Seq2[backup.Change, error] {
	return func(func(backup.Change, error) bool) {}
}

func TestS3RequestsDoNotFollowTheHistory(t *testing.T) {
	few, many := requestsBeside(t, 10), requestsBeside(t, 100)
	for operation, n := range few {
		// The order of the operations is random, and decides which manifests the summary lacks.
		if t.Logf("%s takes %d requests beside 10 backups and volumes, and %d beside 100", operation, n, many[operation]); many[operation] > n+4 {
			t.Fail()
		}
	}
}
