package control_test

import (
	"context"
	"fmt"
	"testing"

	corev1 "k8s.io/api/core/v1"
	storagev1 "k8s.io/api/storage/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/kube/lab"
)

// A VolumeAttributesClass overrides the StorageClass at creation, and changes an attached volume.
func TestVolumeAttributesClass(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	testkit.Check(t, there.TypeDisks(t.Context()))
	silver := s.attributes(map[string]string{"iops": "1000", "replicas": "2"})
	s.claim("c", s.class(map[string]string{"IOPS": "3000", "throughput": " 125", "fsType": "XFS"}), "1Gi",
		func(c *corev1.PersistentVolumeClaim) { c.Spec.VolumeAttributesClassName = &silver })
	v := s.bound("c")
	created := s.volume(v).GetVolume()
	if p := created.GetPolicy(); p.GetIops() != 1000 || p.GetThroughput() != 125<<20 || p.GetReplicas() != 2 || p.GetFsType() != "xfs" {
		t.Errorf("the new volume has {%v}", p)
	}
	if c := created.GetClaim(); c.GetNamespace() != s.name || c.GetName() != "c" {
		t.Errorf("the volume names the claim {%v}", c)
	}
	s.pod("p", []string{"c"}, on("n1"))
	s.attached(v.Name, "n1")
	s.write(v, "n1", 0)

	gold := s.attributes(map[string]string{"iops": "6000", "throughput": "unlimited", "replicas": "3", "type": lab.DiskType})
	s.setAttributes("c", gold)
	s.until("the claim does not have its new class", func(context.Context) error {
		current, p := s.getClaim("c").Status.CurrentVolumeAttributesClassName, s.volume(v).GetVolume().GetPolicy()
		if current == nil || *current != gold || p.GetIops() != 6000 || p.GetThroughput() != 0 || p.GetReplicas() != 3 || p.GetDiskType() != lab.DiskType {
			return fmt.Errorf("the policy in effect is {%v}", p)
		}
		return nil
	})
	s.write(v, "n1", 4096)

	s.setAttributes("c", s.attributes(map[string]string{"iops": "200", "encrypted": "true"}))
	s.says("PersistentVolumeClaim", "c", "VolumeModifyFailed", `"encrypted" cannot change`)
	if p := s.volume(v).GetVolume().Wanted(); p.GetIops() != 6000 {
		t.Errorf("a refused class changed the policy to {%v}", p)
	}
}

// attributes makes a VolumeAttributesClass, which Kubernetes removes once no claim uses it.
func (s *space) attributes(parameters map[string]string) string {
	s.Helper()
	classes := there.Client.StorageV1().VolumeAttributesClasses()
	c, err := classes.Create(s.Context(), &storagev1.VolumeAttributesClass{
		ObjectMeta: metav1.ObjectMeta{GenerateName: s.name + "-"}, DriverName: driver.Name, Parameters: parameters,
	}, metav1.CreateOptions{})
	testkit.Check(s.T, err)
	s.Cleanup(func() { testkit.Check(s.T, classes.Delete(context.Background(), c.Name, metav1.DeleteOptions{})) })
	return c.Name
}

func (s *space) setAttributes(claim, class string) {
	s.Helper()
	patch := fmt.Appendf(nil, `{"spec":{"volumeAttributesClassName":%q}}`, class)
	_, err := there.Client.CoreV1().PersistentVolumeClaims(s.name).Patch(s.Context(), claim, types.MergePatchType, patch, metav1.PatchOptions{})
	testkit.Check(s.T, err)
}
