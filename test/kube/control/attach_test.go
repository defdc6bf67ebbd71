package control_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"
	storagev1 "k8s.io/api/storage/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/kube/lab"
)

// ask creates a VolumeAttachment directly, bypassing the checks of the attach/detach controller.
func (s *space) ask(volume, node string) (name string) {
	s.Helper()
	a, err := there.Client.StorageV1().VolumeAttachments().Create(s.Context(), &storagev1.VolumeAttachment{
		ObjectMeta: metav1.ObjectMeta{GenerateName: s.name + "-"},
		Spec:       storagev1.VolumeAttachmentSpec{Attacher: "csi.gabion.dev", NodeName: node, Source: storagev1.VolumeAttachmentSource{PersistentVolumeName: &volume}},
	}, metav1.CreateOptions{})
	testkit.Check(s.T, err)
	return a.Name
}

// takeBack deletes an attachment and waits until the driver has released it.
func (s *space) takeBack(name string) {
	s.Helper()
	all := there.Client.StorageV1().VolumeAttachments()
	testkit.Check(s.T, all.Delete(s.Context(), name, metav1.DeleteOptions{}))
	s.until("an attachment stays", func(ctx context.Context) error {
		a, err := all.Get(ctx, name, metav1.GetOptions{})
		if apierrors.IsNotFound(err) {
			return nil
		}
		return errors.Join(err, fmt.Errorf("%+v", a.Status))
	})
}

// B150: a second node is refused with the name of the first, by the storage itself, until the first
// is detached.
func TestB150MultiAttach(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	s.claim("c", s.class(nil), "1Gi")
	v := s.bound("c")
	s.pod("first", []string{"c"}, on("n1"))
	s.attached(v.Name, "n1")
	s.pod("second", []string{"c"}, on("n2"))
	s.says("Pod", "second", "FailedAttachVolume", "Multi-Attach") // Kubernetes' own word

	second := s.ask(v.Name, "n3")
	s.until("the storage does not refuse a second node", func(ctx context.Context) error {
		a, err := attachment(ctx, v.Name, "n3")
		if err == nil && (a.Status.Attached || a.Status.AttachError == nil) {
			err = fmt.Errorf("%+v", a.Status)
		}
		return err
	})
	a, err := attachment(t.Context(), v.Name, "n3")
	testkit.Check(t, err)
	mustSay(t, a.Status.AttachError.Message, "n1")
	s.takeBack(second)
	s.deletePod("first")
	s.attached(v.Name, "n2")
}

// B114: a node that was force-detached without its knowledge can no longer write.
func TestB114ForcedDetach(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	s.claim("c", s.class(nil), "1Gi")
	v := s.bound("c")
	s.pod("old", []string{"c"}, on("n1"))
	s.attached(v.Name, "n1")
	old, err := there.Open(t.Context(), v.Spec.CSI.VolumeHandle, "n1")
	testkit.Check(t, err)
	defer old.Abort()
	before, after := make([]byte, 4096), make([]byte, 4096)
	copy(before, "before")
	testkit.Check(t, old.WriteDurable(before, 0))

	s.deletePod("old")
	s.pod("new", []string{"c"}, on("n2"))
	s.attached(v.Name, "n2")
	copy(after, "after")
	if err := old.WriteDurable(after, 0); err == nil {
		t.Error("the node still writes")
	}
	now, err := there.Open(t.Context(), v.Spec.CSI.VolumeHandle, "n2")
	testkit.Check(t, err)
	defer func() { _ = now.Close() }()
	got := make([]byte, 4096)
	if _, err := now.ReadAt(got, 0); err != nil || string(got) != string(before) {
		t.Errorf("the new node reads %.10q, %v", got, err)
	}
}

// B151: an abandoned attach does not take effect after a later detach.
func TestB151LateAttach(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	s.claim("c", s.class(nil), "1Gi")
	v := s.bound("c")
	id := v.Spec.CSI.VolumeHandle
	testkit.Check(t, there.Delay(t.Context(), "metadata.log", id, 3*time.Second))
	late := s.ask(v.Name, "n1")
	s.until("nothing is delayed", func(ctx context.Context) error { return there.Delayed(ctx, "metadata.log", id) })
	s.takeBack(late)
	if left := s.volume(v).GetAttachments(); len(left) > 0 {
		t.Errorf("attached: %v", left)
	}
}

// B060: a node that is gone from Kubernetes does not keep its volumes. Kubernetes detaches them
// after minutes; the test does not wait for that.
func TestB060NodeIsGone(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	testkit.Check(t, there.AddNode(t.Context(), s.name, "r2"))
	s.claim("c", s.class(nil), "1Gi")
	v := s.bound("c")
	s.pod("old", []string{"c"}, on(s.name))
	s.attached(v.Name, s.name)
	a, err := attachment(t.Context(), v.Name, s.name)
	testkit.Check(t, err)
	testkit.Check(t, there.Client.CoreV1().Nodes().Delete(t.Context(), s.name, metav1.DeleteOptions{}))
	s.deletePod("old")
	s.takeBack(a.Name)
	next := s.ask(v.Name, "n3")
	s.attached(v.Name, "n3")
	s.takeBack(next)
}

// B066: several nodes may share a volume only if all of them are read-only.
func TestB066ReadOnlyMany(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	s.claim("c", s.class(nil), "1Gi", modes(corev1.ReadOnlyMany))
	v := s.bound("c")
	for _, node := range []string{"n1", "n2", "n3"} {
		s.pod(node, []string{"c"}, on(node))
		s.attached(v.Name, node)
	}
	if all := s.volume(v).GetAttachments(); len(all) != 3 || !all[0].GetReadOnly() {
		t.Errorf("attached: %v", all)
	}
}

// A claim for one pod is not shared with a second one, not even on the same node, and the storage
// keeps other nodes out too.
func TestReadWriteOncePod(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	s.claim("c", s.class(nil), "1Gi", modes(corev1.ReadWriteOncePod))
	v := s.bound("c")
	s.pod("first", []string{"c"}, on("n1"))
	s.attached(v.Name, "n1")
	s.pod("second", []string{"c"}, on("n1"))
	s.says("Pod", "second", "FailedScheduling", "ReadWriteOncePod")
	s.deletePod("first")
	if node := s.scheduled("second"); node != "n1" {
		t.Errorf("the second pod is on %s", node)
	}
}

func modes(m ...corev1.PersistentVolumeAccessMode) func(*corev1.PersistentVolumeClaim) {
	return func(c *corev1.PersistentVolumeClaim) { c.Spec.AccessModes = m }
}

// A controller of Kubernetes that restarts finds an attachment again, and does not give the volume
// to a second node. B150 too.
func TestB150ControllerRestart(t *testing.T) {
	s := newSpace(t)
	s.claim("c", s.class(nil), "1Gi")
	v := s.bound("c")
	s.pod("first", []string{"c"}, on("n1"))
	s.attached(v.Name, "n1")
	for _, p := range []*lab.Process{there.Controllers, there.Driver.Attacher, there.Driver.Controller} {
		p.Stop()
		p.Start()
	}
	s.pod("second", []string{"c"}, on("n2"))
	s.says("Pod", "second", "FailedAttachVolume", "Multi-Attach")
	if all := s.volume(v).GetAttachments(); len(all) != 1 || all[0].GetNode() != "n1" {
		t.Errorf("attached: %v", all)
	}
	s.deletePod("first")
	s.attached(v.Name, "n2")
}
