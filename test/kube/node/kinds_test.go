package node_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/api/resource"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
)

// uses has a line for each way in which a pod may use a volume.
const uses = `
touch /data/file
test $(stat -c %g /data/file) = 2000 # fsGroup
touch /part/file
test -e /data/part/file # subPath
test -e /frozen/file
if touch /frozen/new; then false; fi # readOnly
grep ' /data ext4 .*discard' /proc/mounts # mountOptions
touch /scratch/file
grep ' /scratch ' /proc/mounts # ephemeral
dd if=/dev/urandom of=/tmp/random bs=1M count=4
dd if=/tmp/random of=/dev/raw bs=1M oflag=direct
dd if=/dev/raw bs=1M count=4 iflag=direct | cmp - /tmp/random # volumeMode: Block
sleep infinity
`

// One pod uses volumes in every way that is supported. Then they grow, and the pod keeps running.
func TestKindsAndExpansion(t *testing.T) {
	t.Parallel() // with all that needs the first node only, when the second one is lost
	s := newSpace(t)
	s.claim("data", "128Mi")
	s.claim("raw", "64Mi", func(c *corev1.PersistentVolumeClaimSpec) {
		block := corev1.PersistentVolumeBlock
		c.VolumeMode = &block
	})
	p := script("vm-a", "set -x"+uses, "data", "raw")
	group, class := int64(2000), "gabion"
	p.SecurityContext = &corev1.PodSecurityContext{FSGroup: &group}
	p.Volumes = append(p.Volumes, corev1.Volume{Name: "scratch", VolumeSource: corev1.VolumeSource{Ephemeral: &corev1.EphemeralVolumeSource{
		VolumeClaimTemplate: &corev1.PersistentVolumeClaimTemplate{Spec: corev1.PersistentVolumeClaimSpec{
			StorageClassName: &class, AccessModes: []corev1.PersistentVolumeAccessMode{corev1.ReadWriteOncePod},
			Resources: corev1.VolumeResourceRequirements{Requests: corev1.ResourceList{corev1.ResourceStorage: resource.MustParse("64Mi")}},
		}},
	}}})
	c := &p.Containers[0]
	c.VolumeMounts = []corev1.VolumeMount{
		{Name: "data", MountPath: "/data"}, {Name: "data", MountPath: "/part", SubPath: "part"}, {Name: "data", MountPath: "/frozen", ReadOnly: true},
		{Name: "scratch", MountPath: "/scratch"},
	}
	c.VolumeDevices = []corev1.VolumeDevice{{Name: "raw", DevicePath: "/dev/raw"}}
	s.pod("user", p)
	s.comes("user", corev1.PodRunning)
	s.until("everything used", func(context.Context) error {
		if log := s.log("user"); !strings.HasSuffix(log, "sleep infinity") {
			return errors.New(log)
		}
		return nil
	})

	for claim, look := range map[string]string{"data": "df --output=size -B1M /data | tail -1", "raw": "echo $(($(blockdev --getsize64 /dev/raw)>>20))"} {
		grow := fmt.Appendf(nil, `{"spec":{"resources":{"requests":{"storage":"%dMi"}}}}`, 256)
		_, err := there.Client.CoreV1().PersistentVolumeClaims(s.name).Patch(s.Context(), claim, types.MergePatchType, grow, metav1.PatchOptions{})
		s.check(err)
		s.until(claim+" larger", func(context.Context) error {
			var size int
			if _, err := fmt.Sscan(s.run("user", look), &size); err != nil || size < 200 {
				return fmt.Errorf("%d MiB, %w", size, err)
			}
			return nil
		})
	}
}
