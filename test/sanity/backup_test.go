package sanity

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/gabion-storage/gabion/csi/mount/mounttest"
	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/advice"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// newVault returns a directory for backups, and the flags of a server that knows it as the target
// "vault", and with a minimum age as "guarded".
func newVault(t *testing.T) (vault string, flags []string) {
	t.Helper()
	mounttest.Need(t)
	dir := t.TempDir()
	vault, targets := filepath.Join(dir, "vault"), filepath.Join(dir, "targets.yaml")
	testkit.Check(t, os.WriteFile(targets, fmt.Appendf(nil, "targets:\n  vault: {url: %s, min-age: 0}\n  guarded: {url: %[1]s}\n", vault), 0o600))
	return vault, []string{"--backup-targets", targets}
}

// settled repeats a call while it answers ABORTED, as the sidecars do.
func (r *fixture) settled(call func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(r.t.Context(), 2*time.Minute)
	defer cancel()
	for { // each call waits for the work
		if err := call(ctx); status.Code(err) != codes.Aborted {
			return err
		}
	}
}

// write fills one page of a volume that is published nowhere.
func (r *fixture) write(id string, offset int64, b byte) {
	r.t.Helper()
	r.mustPublish(id, "n2")
	c := r.connect(r.target(id, "n2"))
	_, err := c.WriteAt(page(b), offset)
	r.check(errors.Join(err, c.Flush(), c.Close(), r.unpublish(id, "n2")))
}

func (r *fixture) tryBackupSnapshot(name, source, target string) (s *csispec.Snapshot, err error) {
	in := &csispec.CreateSnapshotRequest{Name: name, SourceVolumeId: source, Parameters: map[string]string{"backupTarget": target}}
	err = r.settled(func(ctx context.Context) error {
		for !s.GetReadyToUse() {
			answer, err := r.controller.CreateSnapshot(ctx, in)
			if s = answer.GetSnapshot(); err != nil {
				return err
			}
		}
		return nil
	})
	return s, err
}

func (r *fixture) backupSnapshot(name, source string) string {
	r.t.Helper()
	s, err := r.tryBackupSnapshot(name, source, "vault")
	r.check(err)
	return s.GetSnapshotId()
}

func (r *fixture) backups() (list []backup.Backup) {
	r.t.Helper()
	out, err := r.server.CLI(r.t.Context(), "backup", "list", "--target", "cluster://vault", "-o", "json")
	r.check(err)
	r.check(json.Unmarshal([]byte(out), &list))
	return list
}

func (r *fixture) localSnapshots() (names string) {
	r.t.Helper()
	list, err := r.api.ListVolumes(r.t.Context(), &metapb.ListVolumesRequest{Snapshots: true})
	r.check(err)
	for _, v := range list.GetVolumes() {
		names += v.GetName()
	}
	return names
}

func (r *fixture) restores(in *csispec.CreateVolumeRequest, want byte) string {
	r.t.Helper()
	v, err := r.provision(in, "")
	r.check(err)
	r.reads(in.GetName(), v.GetVolumeId(), 0, want)
	return v.GetVolumeId()
}

func TestSnapshotThatIsABackup(t *testing.T) {
	t.Parallel()
	vault, flags := newVault(t)
	r, other := newFixture(t, flags...), newFixture(t, flags...)
	source := r.create(wish("source", 8*mib)).GetVolumeId()
	_, err := r.tryBackupSnapshot("mistyped", source, "fault")
	want(t, "an unknown target", err, codes.FailedPrecondition, "fault")

	r.write(source, 0, 'a')
	r.write(source, 4*mib, 'x')
	first := r.backupSnapshot("first", source)
	r.write(source, 0, 'b')
	second := r.backupSnapshot("second", source)
	made := r.backups() // their times are too coarse to tell which is listed last
	if len(made) != 2 || made[0].Read == made[1].Read {
		t.Fatalf("one backup must be an increment: %+v", made)
	}
	if again := r.backupSnapshot("first", source); again != first || r.localSnapshots() != "" || len(r.snapshots()) > 0 {
		t.Errorf("%s became %s, and the local snapshots are %q", first, again, r.localSnapshots())
	}
	r.check(r.delete(source))

	list := func(id string) (entries []*csispec.ListSnapshotsResponse_Entry, err error) {
		err = other.settled(func(ctx context.Context) error {
			answer, err := other.controller.ListSnapshots(ctx, &csispec.ListSnapshotsRequest{SnapshotId: id})
			entries = answer.GetEntries()
			return err
		})
		return entries, err
	}
	remove := func(in *fixture, id string) error {
		return in.settled(func(context.Context) error { return in.deleteSnapshot(id) })
	}
	if got, err := list(first); len(got) != 1 || !got[0].GetSnapshot().GetReadyToUse() || got[0].GetSnapshot().GetSizeBytes() != 8*mib {
		t.Errorf("another cluster lists %v, %v", got, err)
	}
	in := wish("restored", 16*mib, ofSnapshot(first))
	restored := other.restores(in, 'a')
	_, err = other.provision(wish("small", 4*mib, ofSnapshot(first)), "")
	want(t, "a small claim", err, codes.OutOfRange)

	r.check(os.Rename(vault, vault+".unmounted"))
	_, err = list(first)
	want(t, "listing without the repository", err, codes.FailedPrecondition, "cannot be listed")
	want(t, "deleting without the repository", remove(r, first), codes.FailedPrecondition, "cannot be listed")
	if again := other.create(in); again.GetVolumeId() != restored || again.GetContentSource().GetSnapshot().GetSnapshotId() != first {
		t.Errorf("a repeated request got %v", again)
	}
	r.check(os.Rename(vault+".unmounted", vault))

	want(t, "another cluster's backup", remove(other, first), codes.PermissionDenied, "another cluster", "Retain")
	want(t, "a young backup", remove(r, strings.Replace(first, "vault", "guarded", 1)), codes.FailedPrecondition, "min-age")
	r.check(errors.Join(remove(r, first), remove(r, first), remove(other, first)))
	if got, err := list(first); len(got) > 0 || err != nil {
		t.Errorf("after the deletion: %v, %v", got, err)
	}
	r.restores(wish("survivor", 8*mib, ofSnapshot(second)), 'b')

	for _, target := range []string{"vault", "guarded"} {
		_, err = other.server.CLI(t.Context(), "backup", "create", "restored", "--target", "cluster://vault")
		r.check(err)
		manual := r.backups()[1]
		id := "backup:" + target + ":" + manual.VolumeID + ":" + manual.SnapshotID
		err = remove(other, id)
		want(t, "a backup made by hand", err, codes.PermissionDenied, "Retain")
		other.asAdvised(err, "backup delete")
		r.check(remove(other, id))
	}
}

// asAdvised runs the command of a refusal that starts with the given words. See advice.Complete for
// more.
func (r *fixture) asAdvised(refusal error, start string, more ...string) {
	r.t.Helper()
	args := advice.Find(fmt.Sprint(refusal), start)
	if args == nil {
		r.t.Fatalf("no `gabion %s` in: %v", start, refusal)
	}
	_, err := r.server.CLI(r.t.Context(), advice.Complete(args, more...)...)
	r.check(err)
}

func TestRestoreByClaimName(t *testing.T) {
	t.Parallel()
	vault, flags := newVault(t)
	a, b := newFixture(t, flags...), newFixture(t, flags...)
	claim := func(name, namespace string, changes ...func(*csispec.CreateVolumeRequest)) *csispec.CreateVolumeRequest {
		return wish(name, 8*mib, append(changes, with("restoreTarget", "vault"), with("restoreBackup", "latest"),
			with("csi.storage.k8s.io/pvc/namespace", namespace), with("csi.storage.k8s.io/pvc/name", "data"))...)
	}
	refused := func(in *csispec.CreateVolumeRequest, words ...string) {
		t.Helper()
		before := len(b.listed())
		_, err := b.provision(in, "")
		if want(t, in.GetName(), err, codes.FailedPrecondition, words...); len(b.listed()) != before {
			t.Errorf("%s left a volume", in.GetName())
		}
	}
	empty := with("restoreMissing", "empty")
	refused(claim("no-repository", "shop", empty, with("restoreRepository", "0123456789abcdef")), "cannot be listed")
	a.backupSnapshot("seed", a.create(wish("seed", mib)).GetVolumeId())
	config, err := os.ReadFile(filepath.Join(vault, "gabion-backup.json"))
	a.check(err)
	id := fmt.Sprintf("%.8x", sha256.Sum256(config))
	identified := with("restoreRepository", id)
	refused(claim("no-backup", "shop"), "shop/data has no backup")
	refused(claim("unidentified", "shop", empty), "restoreRepository", id)
	refused(claim("other-repository", "shop", empty, with("restoreRepository", "0123456789abcdef")), id)

	original := claim("original", "shop", empty, identified)
	source := a.restores(original, 0)
	a.write(source, 0, '1')
	a.backupSnapshot("first", source)
	in := claim("restored", "shop")
	restored := b.restores(in, '1')
	_, err = a.controller.ControllerExpandVolume(t.Context(), &csispec.ControllerExpandVolumeRequest{VolumeId: source, CapacityRange: &csispec.CapacityRange{RequiredBytes: 16 * mib}})
	a.check(err)
	a.write(source, 0, '2')
	a.backupSnapshot("second", source)
	grown := claim("expanded", "shop", empty, identified)
	expanded := b.restores(grown, '2')
	b.restores(claim("earlier", "shop", with("restoreBefore", a.backups()[2].TakenAt.Format(time.RFC3339Nano))), '1')
	refused(claim("foreign", "other"), "other/data has no backup")

	a.check(os.Rename(vault, vault+".unmounted"))
	if b.create(in).GetVolumeId() != restored || b.create(grown).GetVolumeId() != expanded || a.create(original).GetVolumeId() != source {
		t.Error("a repeated request got another volume")
	}
	a.check(os.Rename(vault+".unmounted", vault))

	b.write(restored, 0, '3')
	b.backupSnapshot("third", restored)
	list := a.backups()
	first, second := list[0].ClusterID, list[3].ClusterID
	refused(claim("ambiguous", "shop"), "restoreCluster", first, second)
	refused(claim("stale", "shop", with("restoreCluster", first)), "later backups", second)
	both := with("restoreCluster", first+", "+second)
	refused(claim("forked", "shop", both), "restoreIgnore", source, restored) // the source went on after the restore
	b.restores(claim("again", "shop", both, with("restoreIgnore", source)), '3')
	b.restores(claim("tested", "shop", with("restoreIgnore", restored)), '2')

	manifest := filepath.Join(vault, "backups", strings.Replace(list[3].ID, "-", "/", 1)+".manifest")
	a.check(os.WriteFile(manifest, []byte("damaged"), 0o600))
	a.check(os.Remove(filepath.Join(filepath.Dir(manifest), "summary"))) // it has a copy of the manifest
	refused(claim("unreadable", "shop"), list[3].ID, "unreadable")
	// The leader has read that backup, and so knows its claim. A new process does not.
	b.server.Kill()
	b.check(b.server.Start(t.Context()))
	refused(claim("unreadable-or-empty", "other", empty, identified), "unreadable")
	guarded := claim("guarded", "shop")
	with("restoreTarget", "guarded")(guarded)
	_, err = b.provision(guarded, "")
	b.asAdvised(err, "backup delete", "URL="+vault)
	b.restores(guarded, '2')
}
