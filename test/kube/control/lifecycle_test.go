package control_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"
	storagev1 "k8s.io/api/storage/v1"
	"k8s.io/apimachinery/pkg/api/resource"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func retain(c *storagev1.StorageClass) {
	policy := corev1.PersistentVolumeReclaimRetain
	c.ReclaimPolicy = &policy
}

// getVolume looks up a Gabion volume by name.
func getVolume(ctx context.Context, name string) (*metapb.GetVolumeResponse, error) {
	return there.API.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Name: name}})
}

// removed deletes a retained PersistentVolume and then its Gabion volume, as an administrator
// would.
func (s *space) removed(v *corev1.PersistentVolume) {
	s.Helper()
	testkit.Check(s.T, there.Client.CoreV1().PersistentVolumes().Delete(s.Context(), v.Name, metav1.DeleteOptions{}))
	s.until("the cell's volume stays in use", func(ctx context.Context) error {
		_, err := there.API.DeleteVolume(ctx, &metapb.DeleteVolumeRequest{Volume: &metapb.VolumeRef{Id: v.Spec.CSI.VolumeHandle}})
		return err
	})
}

// A retained volume outlives its claim with its data, and a new claim can bind it as a static
// volume. Deletion is checked at the end of every test.
func TestRetainAndStaticVolume(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	s.claim("old", s.class(nil, retain), "1Gi")
	v := s.bound("old")
	s.deleteClaim("old")
	s.until("the volume", func(ctx context.Context) error {
		is, err := there.Client.CoreV1().PersistentVolumes().Get(ctx, v.Name, metav1.GetOptions{})
		if err == nil && is.Status.Phase != corev1.VolumeReleased {
			err = fmt.Errorf("it is %s", is.Status.Phase)
		}
		return err
	})
	static, none := s.name, ""
	_, err := there.Client.CoreV1().PersistentVolumes().Create(t.Context(), &corev1.PersistentVolume{
		ObjectMeta: metav1.ObjectMeta{Name: static},
		Spec: corev1.PersistentVolumeSpec{
			Capacity: corev1.ResourceList{corev1.ResourceStorage: resource.MustParse("1Gi")}, AccessModes: []corev1.PersistentVolumeAccessMode{corev1.ReadWriteOnce},
			PersistentVolumeReclaimPolicy: corev1.PersistentVolumeReclaimRetain,
			PersistentVolumeSource:        corev1.PersistentVolumeSource{CSI: &corev1.CSIPersistentVolumeSource{Driver: driver.Name, VolumeHandle: v.Spec.CSI.VolumeHandle}},
		},
	}, metav1.CreateOptions{})
	testkit.Check(t, err)
	testkit.Check(t, there.Client.CoreV1().PersistentVolumes().Delete(t.Context(), v.Name, metav1.DeleteOptions{}))
	s.claim("new", none, "1Gi", func(c *corev1.PersistentVolumeClaim) { c.Spec.VolumeName = static })
	again := s.bound("new")
	s.pod("p", []string{"new"}, on("n2"))
	s.attached(static, "n2")
	s.write(again, "n2", 0)
	s.deletePod("p")
	s.deleteClaim("new")
	s.removed(again)
}

// B061: a volume attached outside Kubernetes is not deleted, and an event says why. It is deleted
// once detached.
func TestB061DeleteInUse(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	s.claim("c", s.class(nil), "1Gi")
	v := s.bound("c")
	ref := &metapb.VolumeRef{Id: v.Spec.CSI.VolumeHandle}
	_, err := there.API.Attach(t.Context(), &metapb.AttachRequest{Volume: ref, Node: "n5"})
	testkit.Check(t, err)
	s.deleteClaim("c")
	t.Log(s.says("PersistentVolume", v.Name, "VolumeFailedDelete", "n5"))
	s.volume(v) // is there
	_, err = there.API.Detach(t.Context(), &metapb.DetachRequest{Volume: ref, Node: "n5"})
	testkit.Check(t, err)
}

// slowClaim makes a claim whose volume takes a while to be made, and returns that volume's name.
// Its pod is "p".
func (s *space) slowClaim(delay time.Duration) string {
	s.Helper()
	s.claim("c", s.class(nil, late), "1Gi")
	name := "pvc-" + string(s.claims[len(s.claims)-1])
	testkit.Check(s.T, there.Delay(s.Context(), "metadata.create", name, delay))
	s.pod("p", []string{"c"}, on("n1"))
	s.until("nothing is delayed", func(ctx context.Context) error { return there.Delayed(ctx, "metadata.create", name) })
	return name
}

// A claim that is deleted while its volume is made leaves none behind.
func TestClaimDeletedMeanwhile(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	s.slowClaim(3 * time.Second)
	s.deletePod("p")
	s.deleteClaim("c")
}

// B057: a caller that times out during creation finds the volume when it retries.
func TestB057TimedOutCreate(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	name := s.slowClaim(13 * time.Second) // the provisioner's timeout is 10 s
	t.Log(s.says("PersistentVolumeClaim", "c", "ProvisioningFailed"))
	if v := s.bound("c"); v.Name != name {
		t.Errorf("the claim has %s", v.Name)
	}
}

// The controller and its sidecar die after creating the volume but before Kubernetes learns of it.
// Their successors adopt it.
func TestKilledBeforeVolumeIsKnown(t *testing.T) {
	s := newSpace(t)
	allow := s.forbidVolumes()
	s.claim("c", s.class(nil), "1Gi")
	name := "pvc-" + string(s.claims[0])
	var made *metapb.GetVolumeResponse
	s.until("the cell has no volume", func(ctx context.Context) (err error) {
		made, err = getVolume(ctx, name)
		return err
	})
	there.Driver.Provisioner.Stop()
	there.Driver.Controller.Stop()
	allow()
	there.Driver.Controller.Start()
	there.Driver.Provisioner.Start()
	if v := s.bound("c"); v.Spec.CSI.VolumeHandle != made.GetVolume().GetId() {
		t.Errorf("the claim has %s, and %s was made for it", v.Spec.CSI.VolumeHandle, made.GetVolume().GetId())
	}
}

// forbidVolumes makes the API server refuse new volumes, until the function that it returns is
// called.
func (s *space) forbidVolumes() (allow func()) {
	s.Helper()
	admission := there.Client.AdmissionregistrationV1()
	policy, binding := noVolumes(s.name)
	_, err := admission.ValidatingAdmissionPolicies().Create(s.Context(), policy, metav1.CreateOptions{})
	testkit.Check(s.T, err)
	_, err = admission.ValidatingAdmissionPolicyBindings().Create(s.Context(), binding, metav1.CreateOptions{})
	testkit.Check(s.T, err)
	probe := func(want bool) {
		s.until("the policy is not in force", func(ctx context.Context) error {
			if allowed := mayMakeVolume(ctx); allowed != want {
				return fmt.Errorf("volumes can be made: %v", allowed)
			}
			return nil
		})
	}
	probe(false)
	remove := func() {
		_ = admission.ValidatingAdmissionPolicyBindings().Delete(context.Background(), s.name, metav1.DeleteOptions{})
		_ = admission.ValidatingAdmissionPolicies().Delete(context.Background(), s.name, metav1.DeleteOptions{})
	}
	s.Cleanup(remove)
	return func() { remove(); probe(true) }
}

// While all servers are down, the claim's event says so. The volume is created when they return,
// and nothing that existed is lost (B148).
func TestB148ClusterIsDown(t *testing.T) {
	s := newSpace(t)
	class := s.class(nil)
	s.claim("before", class, "1Gi")
	v := s.bound("before")
	s.pod("p", []string{"before"}, on("n1"))
	s.attached(v.Name, "n1")
	s.write(v, "n1", 0)
	for _, server := range there.Servers {
		server.Kill()
	}
	s.claim("meanwhile", class, "1Gi")
	t.Log(s.says("PersistentVolumeClaim", "meanwhile", "ProvisioningFailed", "server"))
	for _, server := range there.Servers {
		testkit.Check(t, server.Launch())
	}
	for _, server := range there.Servers {
		testkit.Check(t, server.WaitReady(t.Context()))
	}
	s.bound("meanwhile")
	s.write(v, "n1", 4096)
}

// B115: a volume is created and attached although a server that would hold a replica is down.
func TestB115ServerIsDown(t *testing.T) {
	s := newSpace(t)
	away := there.Servers[4]
	away.Kill()
	defer func() { testkit.Check(t, away.Start(context.Background())) }()
	s.claim("c", s.class(nil, late), "1Gi")
	s.pod("p", []string{"c"}, on("n5"))
	v := s.bound("c")
	s.attached(v.Name, "n5")
	s.write(v, "n5", 0)
}

// gone returns an error unless the Gabion cluster has no volume of that name.
func gone(ctx context.Context, name string) error {
	_, err := getVolume(ctx, name)
	if errors.Is(err, block.ErrNotFound) {
		return nil
	}
	return errors.Join(err, fmt.Errorf("the cell's volume %s", name))
}
