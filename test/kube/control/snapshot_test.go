package control_test

import (
	"context"
	"testing"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/kube/lab"
)

// of sets a claim's data source to a snapshot or another claim.
func of(source *corev1.TypedLocalObjectReference) func(*corev1.PersistentVolumeClaim) {
	return func(c *corev1.PersistentVolumeClaim) { c.Spec.DataSource = source }
}

// A claim restored from a snapshot has the data written before the snapshot; a clone has its
// source's current data. Each outlives its source, and the deleted snapshot is removed from Gabion.
func TestSnapshotAndClone(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	class := s.class(map[string]string{"replicas": "2"})
	s.claim("data", class, "1Gi")
	v := s.bound("data")
	s.pod("writer", []string{"data"}, on("n1"))
	s.attached(v.Name, "n1")
	s.write(v, "n1", 0)
	taken, err := there.Snapshot(t.Context(), s.name, "taken", "data")
	testkit.Check(t, err)
	if size := taken.Status.RestoreSize; size == nil || size.Value() != 1<<30 || taken.Status.CreationTime == nil {
		t.Errorf("%+v", taken.Status)
	}
	s.write(v, "n1", 4096)
	s.claim("restored", class, "2Gi", of(lab.OfSnapshot("taken")))
	s.claim("cloned", class, "1Gi", of(lab.OfClaim("data")))
	restored, cloned := s.bound("restored"), s.bound("cloned")
	s.deletePod("writer")
	s.deleteClaim("data")
	testkit.Check(t, there.Snapshots.SnapshotV1().VolumeSnapshots(s.name).Delete(t.Context(), "taken", metav1.DeleteOptions{}))
	s.until("the volume or the snapshot is still there", func(ctx context.Context) error {
		if err := gone(ctx, v.Name); err != nil {
			return err
		}
		return gone(ctx, "snapshot-"+string(taken.UID))
	})
	s.pod("reader", []string{"restored", "cloned"}, on("n2"))
	s.attached(restored.Name, "n2")
	s.attached(cloned.Name, "n2")
	for _, x := range []struct {
		what  string
		v     *corev1.PersistentVolume
		later bool // it has what was written later
	}{{"restored", restored, false}, {"cloned", cloned, true}} {
		c, err := there.Open(t.Context(), x.v.Spec.CSI.VolumeHandle, "n2")
		testkit.Check(t, err)
		p := make([]byte, 2*4096)
		_, err = c.ReadAt(p, 0)
		testkit.Check(t, err)
		testkit.Check(t, c.Close())
		if p[0] != 'n' || (p[4096] == 'n') != x.later {
			t.Errorf("%s: %q and %q", x.what, p[:3], p[4096:4099])
		}
	}
}
