package control_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"

	corev1 "k8s.io/api/core/v1"
	storagev1 "k8s.io/api/storage/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/apimachinery/pkg/api/resource"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/kube/lab"
)

// space is a test's own namespace. When the test ends its objects are deleted, and nothing may
// remain in Kubernetes or in Gabion.
type space struct {
	*testing.T
	name    string
	claims  []types.UID // all that ever were
	classes []string
}

func newSpace(t *testing.T) *space {
	t.Helper()
	ns, err := there.Client.CoreV1().Namespaces().Create(t.Context(), &corev1.Namespace{ObjectMeta: metav1.ObjectMeta{GenerateName: "test-"}}, metav1.CreateOptions{})
	testkit.Check(t, err)
	s := &space{T: t, name: ns.Name}
	t.Cleanup(func() {
		if err := s.empty(context.Background()); err != nil {
			t.Errorf("something is left: %v", err)
		}
		for _, c := range s.classes { // claims that wait for a volume need theirs
			_ = there.Client.StorageV1().StorageClasses().Delete(context.Background(), c, metav1.DeleteOptions{})
		}
		if t.Failed() {
			there.Report(os.Stderr, s.name)
		}
	})
	return s
}

// until waits until a check returns no error.
func (s *space) until(what string, complaint func(context.Context) error) {
	s.Helper()
	if err := lab.Until(s.Context(), lab.Timeout, complaint); err != nil {
		s.Fatalf("%s: %v", what, err)
	}
}

// class makes a storage class of Immediate binding, unless it is changed.
func (s *space) class(parameters map[string]string, change ...func(*storagev1.StorageClass)) string {
	s.Helper()
	yes, now := true, storagev1.VolumeBindingImmediate
	c := &storagev1.StorageClass{
		ObjectMeta:  metav1.ObjectMeta{GenerateName: s.name + "-"},
		Provisioner: driver.Name, Parameters: parameters, AllowVolumeExpansion: &yes, VolumeBindingMode: &now,
	}
	for _, f := range change {
		f(c)
	}
	c, err := there.Client.StorageV1().StorageClasses().Create(s.Context(), c, metav1.CreateOptions{})
	testkit.Check(s.T, err)
	s.classes = append(s.classes, c.Name)
	return c.Name
}

// late binds claims of a class when a pod uses them.
func late(c *storagev1.StorageClass) {
	mode := storagev1.VolumeBindingWaitForFirstConsumer
	c.VolumeBindingMode = &mode
}

// claim makes a claim for one writing node, unless it is changed.
func (s *space) claim(name, class, size string, change ...func(*corev1.PersistentVolumeClaim)) {
	s.Helper()
	c := &corev1.PersistentVolumeClaim{ObjectMeta: metav1.ObjectMeta{Name: name}, Spec: corev1.PersistentVolumeClaimSpec{
		StorageClassName: &class, AccessModes: []corev1.PersistentVolumeAccessMode{corev1.ReadWriteOnce},
		Resources: corev1.VolumeResourceRequirements{Requests: corev1.ResourceList{corev1.ResourceStorage: resource.MustParse(size)}},
	}}
	for _, f := range change {
		f(c)
	}
	c, err := there.Client.CoreV1().PersistentVolumeClaims(s.name).Create(s.Context(), c, metav1.CreateOptions{})
	testkit.Check(s.T, err)
	s.claims = append(s.claims, c.UID)
}

func (s *space) getClaim(name string) *corev1.PersistentVolumeClaim {
	s.Helper()
	c, err := there.Client.CoreV1().PersistentVolumeClaims(s.name).Get(s.Context(), name, metav1.GetOptions{})
	testkit.Check(s.T, err)
	return c
}

func (s *space) deleteClaim(name string) {
	s.Helper()
	testkit.Check(s.T, there.Client.CoreV1().PersistentVolumeClaims(s.name).Delete(s.Context(), name, metav1.DeleteOptions{}))
}

// bound waits until a claim has its volume.
func (s *space) bound(name string) *corev1.PersistentVolume {
	s.Helper()
	s.until("claim "+name+" is not bound", func(ctx context.Context) error {
		c, err := there.Client.CoreV1().PersistentVolumeClaims(s.name).Get(ctx, name, metav1.GetOptions{})
		if err == nil && c.Status.Phase != corev1.ClaimBound {
			err = fmt.Errorf("it is %s", c.Status.Phase)
		}
		return err
	})
	v, err := there.Client.CoreV1().PersistentVolumes().Get(s.Context(), s.getClaim(name).Spec.VolumeName, metav1.GetOptions{})
	testkit.Check(s.T, err)
	return v
}

// volume returns Gabion's metadata for a PersistentVolume.
func (s *space) volume(v *corev1.PersistentVolume) *metapb.GetVolumeResponse {
	s.Helper()
	r, err := there.API.GetVolume(s.Context(), &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: v.Spec.CSI.VolumeHandle}})
	testkit.Check(s.T, err)
	return r
}

// pod makes a pod that mounts claims.
func (s *space) pod(name string, claims []string, change ...func(*corev1.Pod)) {
	s.Helper()
	p := &corev1.Pod{ObjectMeta: metav1.ObjectMeta{Name: name}, Spec: corev1.PodSpec{Containers: []corev1.Container{{Name: "c", Image: "none"}}}}
	for _, claim := range claims {
		p.Spec.Volumes = append(p.Spec.Volumes, corev1.Volume{Name: claim, VolumeSource: corev1.VolumeSource{
			PersistentVolumeClaim: &corev1.PersistentVolumeClaimVolumeSource{ClaimName: claim},
		}})
		p.Spec.Containers[0].VolumeMounts = append(p.Spec.Containers[0].VolumeMounts, corev1.VolumeMount{Name: claim, MountPath: "/" + claim})
	}
	for _, f := range change {
		f(p)
	}
	_, err := there.Client.CoreV1().Pods(s.name).Create(s.Context(), p, metav1.CreateOptions{})
	testkit.Check(s.T, err)
}

// on selects a pod's node by label, as users do; the scheduler decides.
func on(node string) func(*corev1.Pod) {
	return func(p *corev1.Pod) { p.Spec.NodeSelector = map[string]string{corev1.LabelHostname: node} }
}

func (s *space) deletePod(name string) {
	s.Helper()
	now := int64(0) // no kubelet will say that it ended
	testkit.Check(s.T, there.Client.CoreV1().Pods(s.name).Delete(s.Context(), name, metav1.DeleteOptions{GracePeriodSeconds: &now}))
}

// scheduled waits until a pod has a node.
func (s *space) scheduled(name string) (node string) {
	s.Helper()
	s.until("pod "+name+" has no node", func(ctx context.Context) error {
		p, err := there.Client.CoreV1().Pods(s.name).Get(ctx, name, metav1.GetOptions{})
		if err != nil {
			return err
		}
		if node = p.Spec.NodeName; node == "" {
			return fmt.Errorf("conditions: %v", p.Status.Conditions)
		}
		return nil
	})
	return node
}

// attached waits until a volume is attached to a node.
func (s *space) attached(volume, node string) {
	s.Helper()
	s.until(fmt.Sprintf("%s is not attached to %s", volume, node), func(ctx context.Context) error {
		a, err := attachment(ctx, volume, node)
		if err == nil && !a.Status.Attached {
			err = fmt.Errorf("attachment: %+v", a.Status)
		}
		return err
	})
}

func attachment(ctx context.Context, volume, node string) (*storagev1.VolumeAttachment, error) {
	all, err := there.Client.StorageV1().VolumeAttachments().List(ctx, metav1.ListOptions{})
	if err != nil {
		return nil, err
	}
	for _, a := range all.Items {
		if *a.Spec.Source.PersistentVolumeName == volume && a.Spec.NodeName == node {
			return &a, nil
		}
	}
	return nil, errors.New("nobody asks for it")
}

// says waits for an event about an object that has all the words, and returns its text.
func (s *space) says(kind, name string, words ...string) (text string) {
	s.Helper()
	ns := s.name
	if kind == "PersistentVolume" {
		ns = metav1.NamespaceDefault
	}
	s.until(fmt.Sprintf("no event of %s %s has %q", kind, name, words), func(ctx context.Context) error {
		events, err := there.Client.CoreV1().Events(ns).List(ctx, metav1.ListOptions{FieldSelector: "involvedObject.kind=" + kind + ",involvedObject.name=" + name})
		if err != nil {
			return err
		}
		var all []string
		for _, e := range events.Items {
			text = e.Reason + ": " + e.Message
			all = append(all, text)
			if !slices.ContainsFunc(words, func(w string) bool { return !strings.Contains(text, w) }) {
				return nil
			}
		}
		return fmt.Errorf("there are %q", all)
	})
	return text
}

// empty deletes all pods and claims and waits until nothing is left of them.
func (s *space) empty(ctx context.Context) error {
	now := int64(0)
	core := there.Client.CoreV1()
	if err := core.Pods(s.name).DeleteCollection(ctx, metav1.DeleteOptions{GracePeriodSeconds: &now}, metav1.ListOptions{}); err != nil {
		return err
	}
	if err := core.PersistentVolumeClaims(s.name).DeleteCollection(ctx, metav1.DeleteOptions{}, metav1.ListOptions{}); err != nil {
		return err
	}
	return lab.Until(ctx, 2*lab.Timeout, s.leftover)
}

// leftover reports the remaining objects.
func (s *space) leftover(ctx context.Context) error {
	claims, err := there.Client.CoreV1().PersistentVolumeClaims(s.name).List(ctx, metav1.ListOptions{})
	if err != nil || len(claims.Items) > 0 {
		return errors.Join(err, fmt.Errorf("%d claims", len(claims.Items)))
	}
	for _, uid := range s.claims {
		name := "pvc-" + string(uid)
		if _, err := there.Client.CoreV1().PersistentVolumes().Get(ctx, name, metav1.GetOptions{}); !apierrors.IsNotFound(err) {
			return errors.Join(err, fmt.Errorf("Kubernetes' volume %s", name))
		}
		if err := gone(ctx, name); err != nil {
			return err
		}
	}
	return nil
}

// write writes one block of a volume as a node that it is attached to.
func (s *space) write(v *corev1.PersistentVolume, node string, offset int64) {
	s.Helper()
	c, err := there.Open(s.Context(), v.Spec.CSI.VolumeHandle, node)
	testkit.Check(s.T, err)
	defer func() { _ = c.Close() }()
	testkit.Check(s.T, c.WriteDurable([]byte(strings.Repeat(node+"\n", 4096)[:4096]), offset))
}
