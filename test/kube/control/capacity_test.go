package control_test

import (
	"context"
	"errors"
	"fmt"
	"testing"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/api/resource"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// The tests of this file fill racks, so they do not run in parallel. A server can provision 64 TiB,
// however small its disk.

const tib = int64(1) << 40

// room is the capacity that Kubernetes has recorded for a rack and class.
func room(ctx context.Context, class, rack string) (free, largest int64, err error) {
	all, err := there.Client.StorageV1().CSIStorageCapacities("").List(ctx, metav1.ListOptions{})
	if err != nil {
		return 0, 0, err
	}
	for _, c := range all.Items {
		if c.StorageClassName == class && c.NodeTopology.MatchLabels[driver.TopologyRack] == rack && c.Capacity != nil && c.MaximumVolumeSize != nil {
			return c.Capacity.Value(), c.MaximumVolumeSize.Value(), nil
		}
	}
	return 0, 0, fmt.Errorf("nothing is known of class %s in rack %s", class, rack)
}

// free waits until the capacity that Kubernetes has recorded for a rack is want, or at most 0.1 %
// less.
func (s *space) free(class, rack string, want int64) {
	s.Helper()
	s.until("the capacity of "+rack, func(ctx context.Context) error {
		got, _, err := room(ctx, class, rack)
		if err == nil && (got > want || got < want-want/1000) {
			err = fmt.Errorf("it is %d, not %d", got, want)
		}
		return err
	})
}

// prefer gives a pod a preferred node.
func prefer(node string) func(*corev1.Pod) {
	return func(p *corev1.Pod) {
		p.Spec.Affinity = &corev1.Affinity{NodeAffinity: &corev1.NodeAffinity{PreferredDuringSchedulingIgnoredDuringExecution: []corev1.PreferredSchedulingTerm{{
			Weight: 100, Preference: corev1.NodeSelectorTerm{MatchExpressions: []corev1.NodeSelectorRequirement{{Key: corev1.LabelHostname, Operator: corev1.NodeSelectorOpIn, Values: []string{node}}}},
		}}}}
	}
}

// Kubernetes knows the free capacity of each rack as it changes, and does not send pods where there
// is none.
func TestCapacity(t *testing.T) {
	s := newSpace(t)
	class := s.class(inRack, late)
	for _, rack := range []string{"r1", "r2", "r3", "r4", "r5"} {
		s.free(class, rack, 64*tib)
	}
	s.claim("first", class, "40Ti")
	s.pod("first", []string{"first"}, prefer("n5"))
	if node := s.scheduled("first"); node != "n5" {
		t.Fatalf("the pod is on %s", node)
	}
	s.free(class, "r5", 24*tib)
	s.claim("second", class, "40Ti")
	s.pod("second", []string{"second"}, prefer("n5"))
	if node := s.scheduled("second"); node == "n5" {
		t.Error("the pod is where there is no room")
	}
	s.claim("third", class, "40Ti")
	s.pod("third", []string{"third"}, on("n5"))
	t.Log(s.says("Pod", "third", "FailedScheduling", "free storage"))
	s.deletePod("first")
	s.deleteClaim("first") // its room goes to the pod that waits
	if node := s.scheduled("third"); node != "n5" {
		t.Errorf("the pod that waited is on %s", node)
	}
}

// When the cluster is out of capacity, the claim's event reports how much is available.
func TestNoRoom(t *testing.T) {
	s := newSpace(t)
	class := s.class(map[string]string{"replicas": "3"})
	s.claim("first", class, "60Ti")
	s.bound("first")
	s.claim("second", class, "60Ti")
	t.Log(s.says("PersistentVolumeClaim", "second", "ProvisioningFailed", "requested", "can be provisioned"))
	s.deleteClaim("first")
	s.bound("second")
}

// B139: the advertised maximum size can be created, and one block more cannot.
func TestB139LargestVolume(t *testing.T) {
	s := newSpace(t)
	class := s.class(inRack, late, allowed("r5"))
	s.claim("part", class, "24Ti")
	s.pod("part", []string{"part"})
	s.bound("part")
	s.free(class, "r5", 40*tib)
	_, largest, err := room(t.Context(), class, "r5")
	testkit.Check(t, err)
	now := s.class(inRack, allowed("r5")) // the scheduler would not even let us try
	s.claim("more", now, fmt.Sprint(largest+4096))
	s.says("PersistentVolumeClaim", "more", "ProvisioningFailed")
	s.deleteClaim("more")
	s.claim("all", now, fmt.Sprint(largest))
	s.bound("all")
}

// B140: concurrent claims are provisioned up to the capacity, and others once capacity is freed.
func TestB140ManyClaims(t *testing.T) {
	s := newSpace(t)
	class := s.class(inRack, allowed("r5"))
	const all, fit = 15, 10
	for i := range all {
		s.claim(fmt.Sprint("c", i), class, "6Ti")
	}
	bound := func(want int) (names []string) {
		s.until("the claims", func(ctx context.Context) error {
			names = nil
			claims, err := there.Client.CoreV1().PersistentVolumeClaims(s.name).List(ctx, metav1.ListOptions{})
			if err != nil {
				return err
			}
			for _, c := range claims.Items {
				if c.Status.Phase == corev1.ClaimBound {
					names = append(names, c.Name)
				}
			}
			if len(names) != want {
				return fmt.Errorf("%d are bound, not %d", len(names), want)
			}
			return nil
		})
		return names
	}
	for _, name := range bound(fit)[:all-fit] {
		s.deleteClaim(name)
	}
	bound(fit)
}

// Expanding a claim grows the Gabion volume at once. The file system grows on the node that mounts
// it.
func TestExpansion(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	s.claim("c", s.class(nil), "1Gi")
	v := s.bound("c")
	s.pod("p", []string{"c"}, on("n1"))
	s.attached(v.Name, "n1")
	s.write(v, "n1", 0)
	s.grow("c", "2Gi")
	s.until("the claim does not grow", func(ctx context.Context) error {
		c, err := there.Client.CoreV1().PersistentVolumeClaims(s.name).Get(ctx, "c", metav1.GetOptions{})
		if err != nil {
			return err
		}
		for _, is := range c.Status.Conditions {
			if is.Type == corev1.PersistentVolumeClaimFileSystemResizePending {
				return nil
			}
		}
		return fmt.Errorf("conditions: %v", c.Status.Conditions)
	})
	if is := s.volume(v).GetVolume(); is.GetSize() != 2<<30 {
		t.Errorf("the cell has %v", is)
	}
	s.write(v, "n1", 2<<30-4096)
	s.claim("large", s.class(nil), "1Gi")
	s.bound("large")
	s.grow("large", "65Ti")
	t.Log(s.says("PersistentVolumeClaim", "large", "VolumeResizeFailed", "64TiB"))
}

func (s *space) grow(claim, size string) {
	s.Helper()
	c := s.getClaim(claim)
	c.Spec.Resources.Requests[corev1.ResourceStorage] = resource.MustParse(size)
	_, err := there.Client.CoreV1().PersistentVolumeClaims(s.name).Update(s.Context(), c, metav1.UpdateOptions{})
	testkit.Check(s.T, err)
}

// Kubernetes enforces namespace quotas and limits itself. Claims that they reject never reach the
// driver, and their accounting stays correct.
func TestQuota(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	class, core := s.class(nil), there.Client.CoreV1()
	_, err := core.ResourceQuotas(s.name).Create(t.Context(), &corev1.ResourceQuota{ObjectMeta: metav1.ObjectMeta{Name: "q"}, Spec: corev1.ResourceQuotaSpec{
		Hard: corev1.ResourceList{corev1.ResourceRequestsStorage: resource.MustParse("3Gi")},
	}}, metav1.CreateOptions{})
	testkit.Check(t, err)
	_, err = core.LimitRanges(s.name).Create(t.Context(), &corev1.LimitRange{ObjectMeta: metav1.ObjectMeta{Name: "l"}, Spec: corev1.LimitRangeSpec{
		Limits: []corev1.LimitRangeItem{{Type: corev1.LimitTypePersistentVolumeClaim, Max: corev1.ResourceList{corev1.ResourceStorage: resource.MustParse("2Gi")}}},
	}}, metav1.CreateOptions{})
	testkit.Check(t, err)
	used := func(want string) {
		s.until("the quota", func(ctx context.Context) error {
			q, err := core.ResourceQuotas(s.name).Get(ctx, "q", metav1.GetOptions{})
			if err != nil {
				return err
			}
			if is := q.Status.Used[corev1.ResourceRequestsStorage]; is.Cmp(resource.MustParse(want)) != 0 || len(q.Status.Hard) == 0 {
				return errors.New("in use: " + is.String())
			}
			return nil
		})
	}
	used("0")
	s.claim("a", class, "2Gi")
	s.bound("a")
	used("2Gi")
	for size, why := range map[string]string{"2Gi": "exceeded quota", "3Gi": "maximum storage usage"} {
		_, err := core.PersistentVolumeClaims(s.name).Create(t.Context(), &corev1.PersistentVolumeClaim{ObjectMeta: metav1.ObjectMeta{Name: "b"}, Spec: corev1.PersistentVolumeClaimSpec{
			StorageClassName: &class, AccessModes: []corev1.PersistentVolumeAccessMode{corev1.ReadWriteOnce},
			Resources: corev1.VolumeResourceRequirements{Requests: corev1.ResourceList{corev1.ResourceStorage: resource.MustParse(size)}},
		}}, metav1.CreateOptions{})
		if err == nil {
			t.Fatalf("a claim of %s is taken", size)
		}
		mustSay(t, err.Error(), why)
	}
	s.deleteClaim("a")
	used("0")
}
