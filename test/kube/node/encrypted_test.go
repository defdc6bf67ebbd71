package node_test

import (
	"context"
	"errors"
	"strings"
	"testing"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	apply "k8s.io/client-go/applyconfigurations/core/v1"

	"github.com/gabion-storage/gabion/test/kube/lab"
)

const encryptedClasses = `storageClasses:
  default-key: {parameters: {encrypted: "true"}}
  own-key:
    parameters:
      encrypted: "true"
      csi.storage.k8s.io/node-stage-secret-name: ${pvc.name}
      csi.storage.k8s.io/node-stage-secret-namespace: ${pvc.namespace}
`

// A claim is encrypted with the chart's default Secret, and its clone opens with a Secret of its
// own. A missing or wrong key gives an event, and the pod starts once the key is correct.
func TestEncryptedClaim(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	s.claim("data", "64Mi", func(c *corev1.PersistentVolumeClaimSpec) { *c.StorageClassName = "default-key" })
	s.pod("writer", script("vm-a", "grep -E '^/dev/(dm-|mapper/).* /data ' /proc/mounts; echo marker >/data/file; sync /data/file", "data"))
	s.mountFails("writer", "has no passphrase")
	s.setPassphrase(lab.Namespace, "gabion-encryption", "correct horse")
	s.comes("writer", corev1.PodSucceeded)
	if size := s.volume("data").Spec.Capacity.Storage().String(); size != "64Mi" {
		t.Errorf("the claim has %s", size)
	}

	s.setPassphrase(s.name, "clone", "battery staple")
	s.claim("clone", "64Mi", func(c *corev1.PersistentVolumeClaimSpec) {
		*c.StorageClassName = "own-key"
		c.DataSource = &corev1.TypedLocalObjectReference{Kind: "PersistentVolumeClaim", Name: "data"}
	})
	s.pod("reader", script("vm-a", "grep -x marker /clone/file", "clone"))
	s.mountFails("reader", "wrong passphrase")
	s.setPassphrase(s.name, "clone", "correct horse")
	s.comes("reader", corev1.PodSucceeded)
}

func (s *space) setPassphrase(namespace, name, passphrase string) {
	s.Helper()
	secret := apply.Secret(name, namespace).WithData(map[string][]byte{"passphrase": []byte(passphrase)})
	_, err := there.Client.CoreV1().Secrets(namespace).Apply(s.Context(), secret, metav1.ApplyOptions{FieldManager: "lab"})
	s.check(err)
}

// mountFails waits for a pod's FailedMount event with a text.
func (s *space) mountFails(pod, text string) {
	s.Helper()
	s.until("reported: "+text, func(ctx context.Context) error {
		events, err := there.Client.CoreV1().Events(s.name).List(ctx, metav1.ListOptions{FieldSelector: "reason=FailedMount,involvedObject.name=" + pod})
		if err != nil {
			return err
		}
		for _, e := range events.Items {
			if strings.Contains(e.Message, text) {
				return nil
			}
		}
		return errors.New("there is no such event")
	})
}
