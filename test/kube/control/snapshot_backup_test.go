package control_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	snapshotv1 "github.com/kubernetes-csi/external-snapshotter/client/v8/apis/volumesnapshot/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/kube/lab"
)

// A VolumeSnapshot that is a backup needs nothing in the cluster: a claim restores from it after its
// source is gone, and so does one from a copy of its handle. Deleting it deletes the backup.
func TestVolumeSnapshotIsABackup(t *testing.T) {
	t.Parallel()
	s, api := newSpace(t), there.Snapshots.SnapshotV1()
	class := s.class(nil)
	_, err := api.VolumeSnapshotClasses().Create(t.Context(), &snapshotv1.VolumeSnapshotClass{
		ObjectMeta: metav1.ObjectMeta{Name: s.name}, Driver: driver.Name, DeletionPolicy: snapshotv1.VolumeSnapshotContentDelete,
		Parameters: map[string]string{"backupTarget": "default"},
	}, metav1.CreateOptions{})
	testkit.Check(t, err)
	t.Cleanup(func() { _ = api.VolumeSnapshotClasses().Delete(context.Background(), s.name, metav1.DeleteOptions{}) })
	s.claim("data", class, "1Gi")
	v := s.bound("data")
	s.pod("writer", []string{"data"}, on("n1"))
	s.attached(v.Name, "n1")
	s.write(v, "n1", 4096)
	taken, err := there.SnapshotOf(t.Context(), s.name, "taken", snapshotv1.VolumeSnapshotSpec{
		VolumeSnapshotClassName: &s.name, Source: snapshotv1.VolumeSnapshotSource{PersistentVolumeClaimName: new("data")},
	})
	testkit.Check(t, err)
	s.write(v, "n1", 0)
	s.deletePod("writer")
	// If the deletion conflicts with its update, the snapshot controller leaves its finalizer for long.
	s.until("the snapshot still protects its source", func(context.Context) error {
		if f := s.getClaim("data").Finalizers; slices.Contains(f, "snapshot.storage.kubernetes.io/pvc-as-source-protection") {
			return fmt.Errorf("the finalizers are %q", f)
		}
		return nil
	})
	s.deleteClaim("data")
	s.until("the volume or the local snapshot is still there", func(ctx context.Context) error {
		return errors.Join(gone(ctx, v.Name), gone(ctx, "csi-backup:default:snapshot-"+string(taken.UID)))
	})

	content, err := api.VolumeSnapshotContents().Get(t.Context(), *taken.Status.BoundVolumeSnapshotContentName, metav1.GetOptions{})
	testkit.Check(t, err)
	copied := s.importContent("imported", *content.Status.SnapshotHandle, snapshotv1.VolumeSnapshotContentDelete)
	imported, err := there.SnapshotOf(t.Context(), s.name, "imported", snapshotv1.VolumeSnapshotSpec{
		Source: snapshotv1.VolumeSnapshotSource{VolumeSnapshotContentName: &copied},
	})
	testkit.Check(t, err)
	if size := imported.Status.RestoreSize; size == nil || size.Value() != 1<<30 {
		t.Errorf("the imported snapshot has the size %v", size)
	}
	for _, name := range []string{"taken", "imported"} {
		s.claim(name, class, "2Gi", of(lab.OfSnapshot(name)))
		restored := s.bound(name)
		s.pod(name, []string{name}, on("n2"))
		s.attached(restored.Name, "n2")
		c, err := there.Open(t.Context(), restored.Spec.CSI.VolumeHandle, "n2")
		testkit.Check(t, err)
		p := make([]byte, 2*4096)
		_, err = c.ReadAt(p, 0)
		testkit.Check(t, errors.Join(err, c.Close()))
		if p[0] != 0 || string(p[4096:4099]) != "n1\n" {
			t.Errorf("claim %s has %q and %q", name, p[:3], p[4096:4099])
		}
	}

	for _, name := range []string{"taken", "imported"} { // the second finds the backup deleted
		testkit.Check(t, api.VolumeSnapshots(s.name).Delete(t.Context(), name, metav1.DeleteOptions{}))
		s.until("the snapshot is still there", func(ctx context.Context) error {
			if _, err := api.VolumeSnapshots(s.name).Get(ctx, name, metav1.GetOptions{}); !apierrors.IsNotFound(err) {
				return errors.Join(err, fmt.Errorf("%s exists", name))
			}
			return nil
		})
	}
	out, err := there.Servers[0].CLI(t.Context(), "backup", "list", "--target", "cluster://default", "-o", "json")
	if err != nil || strings.Contains(out, v.Spec.CSI.VolumeHandle) {
		t.Errorf("the backups are %s: %v", out, err)
	}
}
