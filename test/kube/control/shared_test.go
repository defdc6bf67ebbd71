package control_test

import (
	"bytes"
	"context"
	"fmt"
	"testing"

	corev1 "k8s.io/api/core/v1"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// asDevice gives a pod its one claim as a raw device.
func asDevice(p *corev1.Pod) {
	c := &p.Spec.Containers[0]
	c.VolumeDevices, c.VolumeMounts = []corev1.VolumeDevice{{Name: c.VolumeMounts[0].Name, DevicePath: "/dev/disk"}}, nil
}

// A raw claim is written from two nodes, as during a live migration.
func TestReadWriteMany(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	s.claim("disk", s.class(nil), "1Gi", modes(corev1.ReadWriteMany), func(c *corev1.PersistentVolumeClaim) {
		c.Spec.VolumeMode = new(corev1.PersistentVolumeBlock)
	})
	v := s.bound("disk")
	for _, node := range []string{"n1", "n2"} {
		s.pod(node, []string{"disk"}, on(node), asDevice)
		s.attached(v.Name, node)
	}
	source, err := there.Open(t.Context(), v.Spec.CSI.VolumeHandle, "n1")
	testkit.Check(t, err)
	defer source.Abort()
	target, err := there.Open(t.Context(), v.Spec.CSI.VolumeHandle, "n2")
	testkit.Check(t, err)
	defer target.Abort()
	data, got := bytes.Repeat([]byte{1}, 4096), make([]byte, 4096)
	testkit.Check(t, source.WriteDurable(data, 0))
	if _, err := target.ReadAt(got, 0); err != nil || !bytes.Equal(got, data) {
		t.Errorf("the second node reads %x: %v", got[:4], err)
	}

	s.deletePod("n1")
	s.until("the first node stays attached", func(context.Context) error {
		if all := s.volume(v).GetAttachments(); len(all) != 1 {
			return fmt.Errorf("attached: %v", all)
		}
		return nil
	})
	if err := source.WriteDurable(data, 0); err == nil {
		t.Error("the first node still writes")
	}
	testkit.Check(t, target.WriteDurable(data, 4096))
}
