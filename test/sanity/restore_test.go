package sanity

import (
	"encoding/json"
	"errors"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// restoring is a request of the namespace "shop" for a backup in the target "vault".
func restoring(name, backup string, size int64) *csispec.CreateVolumeRequest {
	return wish(name, size, with("restoreTarget", "vault"), with("restoreBackup", backup), with("restoreNamespace", "shop"),
		with("csi.storage.k8s.io/pvc/namespace", "shop"), with("csi.storage.k8s.io/pvc/name", name))
}

// provision repeats a request as external-provisioner does, until the answer is final or says until.
func (r *fixture) provision(in *csispec.CreateVolumeRequest, until string) (*csispec.Volume, error) {
	r.t.Helper()
	tick := time.NewTicker(50 * time.Millisecond)
	defer tick.Stop()
	for deadline := time.Now().Add(2 * time.Minute); ; <-tick.C {
		v, err := r.tryCreate(r.t.Context(), in)
		if status.Code(err) != codes.Aborted || until != "" && strings.Contains(err.Error(), until) {
			return v, err
		}
		if time.Now().After(deadline) {
			r.t.Fatalf("create %s: %v", in.GetName(), err)
		}
	}
}

// backUp makes a backup of a deleted volume of 8 MiB, which has the page 'b' at 5 MiB.
func (r *fixture) backUp(directory string) (backup string) {
	r.t.Helper()
	id := r.create(wish("source", 8*mib)).GetVolumeId()
	r.mustPublish(id, "n2")
	c, noise := r.connect(r.target(id, "n2")), make([]byte, 64*kib)
	_, _ = rand.NewChaCha8([32]byte{}).Read(noise) // never fails
	_, err := c.WriteAt(append(page('b'), noise...), 5*mib)
	r.check(errors.Join(err, c.Flush(), c.Close(), r.unpublish(id, "n2")))
	out, err := r.server.CLI(r.t.Context(), "backup", "create", "source", "--target", directory, "--init", "-o", "json")
	r.check(err)
	var made struct{ ID string }
	r.check(errors.Join(json.Unmarshal([]byte(out), &made), r.delete(id)))
	return made.ID
}

func (r *fixture) check(err error) {
	r.t.Helper()
	testkit.Check(r.t, err)
}

func TestLiveRestoreOfAClaim(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	vault, targets := filepath.Join(dir, "vault"), filepath.Join(dir, "targets.yaml")
	testkit.Check(t, os.WriteFile(targets, []byte("targets:\n  vault: {url: "+vault+"}\n"), 0o600))
	r := newFixture(t, "--backup-targets", targets)
	in := restoring("restored", r.backUp(vault), 16*mib)
	for _, object := range testkit.Must(filepath.Glob(filepath.Join(vault, "data", "*", "*", "*"))) {
		if testkit.Must(os.Stat(object)).Size() > 32*kib { // the only chunk
			r.check(os.Remove(object))
		}
	}
	in.Parameters["restoreLive"] = "sometimes"
	_, err := r.provision(in, "")
	want(t, "an invalid value", err, codes.InvalidArgument, "restoreLive", "true or false")
	in.Parameters["restoreLive"] = "true"
	v, err := r.provision(in, "")
	r.check(err)
	r.reads("a hole in the backup", v.GetVolumeId(), 2*mib, 0)
	if out, err := r.server.CLI(t.Context(), "volume", "list"); err != nil || !strings.Contains(out, "(filling)") {
		t.Errorf("%s%v", out, err)
	}
}

func TestRestoreFromBackup(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	vault, targets := filepath.Join(dir, "vault"), filepath.Join(dir, "targets.yaml")
	testkit.Check(t, os.WriteFile(targets, []byte("targets:\n  vault: {url: "+vault+"}\n"), 0o600))
	r := newFixture(t, "--backup-targets", targets)
	backup := r.backUp(vault + ".unmounted")

	in := restoring("restored", backup, 16*mib)
	_, err := r.provision(in, "waiting")
	want(t, "while the target is unavailable", err, codes.Aborted, backup, "waiting at 0%")
	pending := r.listed()
	for id := range pending {
		_, err := r.publish(t.Context(), id, "n2", raw(rwo), false)
		want(t, "publishing a partial restore", err, codes.FailedPrecondition, "incomplete")
	}
	r.check(os.Rename(vault+".unmounted", vault))
	v, err := r.provision(in, "")
	r.check(err)
	if len(pending) != 1 || pending[v.GetVolumeId()] == nil || v.GetCapacityBytes() != 16*mib || r.create(in).GetVolumeId() != v.GetVolumeId() {
		t.Errorf("got %v, after %v was pending", v, pending)
	}
	r.reads("the restored volume", v.GetVolumeId(), 5*mib, 'b')
	r.reads("its added space", v.GetVolumeId(), 12*mib, 0)

	fails := func(in *csispec.CreateVolumeRequest, words ...string) {
		t.Helper()
		_, err := r.provision(in, "")
		want(t, in.GetName(), err, codes.FailedPrecondition, append(words, "was deleted")...)
		if left := r.listed(); len(left) != 1 {
			t.Errorf("%s: the volumes are %v", in.GetName(), left)
		}
	}
	fails(restoring("small", backup, 4*mib), "needs a volume with at least")
	fails(restoring("unknown", "00000000-0000000000000000", 8*mib), "not found")
	fails(restoring("malformed", "yesterday", 8*mib), "yesterday")
	var object string
	r.check(filepath.Walk(vault, func(path string, info fs.FileInfo, err error) error {
		if err == nil && info.Mode().IsRegular() && info.Size() >= 64*kib {
			object = path
		}
		return err
	}))
	r.check(os.Truncate(object, 100))
	fails(restoring("damaged", backup, 8*mib), filepath.Base(object))
}
