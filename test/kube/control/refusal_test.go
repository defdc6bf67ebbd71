package control_test

import (
	"strings"
	"testing"

	corev1 "k8s.io/api/core/v1"
)

func mustSay(t *testing.T, text string, words ...string) {
	t.Helper()
	for _, w := range words {
		if !strings.Contains(text, w) {
			t.Errorf("%q is not in: %s", w, text)
		}
	}
}

// The event of an unsatisfiable claim names the problem and the supported alternatives. Nothing is
// left behind.
func TestRefusals(t *testing.T) {
	t.Parallel()
	const secret = "csi.storage.k8s.io/provisioner-secret-"
	for name, c := range map[string]struct {
		parameters map[string]string
		size       string
		mode       corev1.PersistentVolumeAccessMode
		says       []string
	}{
		"replicas":      {parameters: map[string]string{"replicas": "4"}, says: []string{"replicas", "4", "1, 2 or 3"}},
		"no number":     {parameters: map[string]string{"replicas": "many"}, says: []string{"replicas", "many"}},
		"unknown key":   {parameters: map[string]string{"replica": "3"}, says: []string{`"replica" is unknown`, "replicas"}},
		"access":        {parameters: map[string]string{"access": "node"}, says: []string{"access", "cluster", "rack"}},
		"several keys":  {parameters: map[string]string{"numberOfReplicas": "3", "iops": "1"}, says: []string{`did you mean "replicas"`, `"iops" is "1"`}},
		"file system":   {parameters: map[string]string{"csi.storage.k8s.io/fstype": "btrfs"}, says: []string{"btrfs", "ext4", "xfs"}},
		"too large":     {size: "65Ti", says: []string{"65TiB", "64TiB"}},
		"absurd":        {size: "7Ei", says: []string{"64TiB"}},
		"many writers":  {mode: corev1.ReadWriteMany, says: []string{"volumeMode: Block", "nfs.enabled"}},
		"absent secret": {parameters: map[string]string{secret + "name": "absent", secret + "namespace": "default"}, says: []string{"secret", "absent"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newSpace(t)
			if c.size == "" {
				c.size = "1Gi"
			}
			if c.mode == "" {
				c.mode = corev1.ReadWriteOnce
			}
			s.claim("c", s.class(c.parameters), c.size, modes(c.mode))
			t.Log(s.says("PersistentVolumeClaim", "c", append([]string{"ProvisioningFailed"}, c.says...)...))
		})
	}
}

// A class that binds late must have capacity, or its claims never get as far as the refusal.
func TestRefusalWithLateBinding(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	s.claim("c", s.class(map[string]string{"numberOfReplicas": "3"}, late), "1Gi")
	s.pod("p", []string{"c"})
	s.says("PersistentVolumeClaim", "c", "ProvisioningFailed", `did you mean "replicas"`)
}

// The smallest sizes are rounded up to what the file system needs.
func TestTinyClaim(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	s.claim("c", s.class(nil), "1")
	if size := s.bound("c").Spec.Capacity.Storage().Value(); size != 16<<20 {
		t.Errorf("it has %d bytes", size)
	}
}
