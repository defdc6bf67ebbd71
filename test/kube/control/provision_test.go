package control_test

import (
	"testing"

	corev1 "k8s.io/api/core/v1"

	"github.com/gabion-storage/gabion/csi/driver"
)

// A claim of an immediate class becomes a volume at once.
func TestImmediate(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	s.claim("c", s.class(nil), "1Gi")
	v := s.bound("c")
	if r := v.Spec.ClaimRef; r == nil || r.Namespace != s.name || r.Name != "c" || r.UID != s.getClaim("c").UID {
		t.Errorf("it is the volume of %v", r)
	}
	if v.Spec.CSI == nil || v.Spec.CSI.Driver != driver.Name || v.Spec.NodeAffinity != nil {
		t.Errorf("it is %+v, reachable from %v", v.Spec.CSI, v.Spec.NodeAffinity)
	}
	if is := s.volume(v).GetVolume(); is.GetName() != v.Name || is.GetSize() != 1<<30 {
		t.Errorf("the cell has %v", is)
	}
}

// A claim of a WaitForFirstConsumer class gets its volume when a pod is scheduled, in the rack of
// that node.
func TestWaitForFirstConsumer(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	s.claim("c", s.class(nil, late), "1Gi")
	s.says("PersistentVolumeClaim", "c", "WaitForFirstConsumer")
	if c := s.getClaim("c"); c.Status.Phase != corev1.ClaimPending {
		t.Fatalf("the claim is %s before there is a pod", c.Status.Phase)
	}
	s.pod("p", []string{"c"}, on("n3"))
	v := s.bound("c")
	if node := s.getClaim("c").Annotations["volume.kubernetes.io/selected-node"]; node != "n3" {
		t.Errorf("the scheduler selected %q", node)
	}
	if node := s.scheduled("p"); node != "n3" {
		t.Errorf("the pod is on %q", node)
	}
	s.attached(v.Name, "n3")
	if rack := s.volume(v).GetVolume().GetRack(); rack != "r3" {
		t.Errorf("the first copy is to lie in %q", rack)
	}
}
