package node_test

import (
	"testing"

	corev1 "k8s.io/api/core/v1"

	"github.com/gabion-storage/gabion/test/kube/lab"
)

// A pod keeps running while a snapshot of its volume is taken. A larger claim restored from it has
// the file as it was then; a clone has it as it is now. All three are mounted on one node at once.
func TestSnapshotAndClone(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	s.claim("data", "256Mi")
	s.pod("user", script("vm-a", "echo then >/data/f; sync /data/f; touch /tmp/written; sleep infinity", "data"))
	s.comes("user", corev1.PodRunning)
	s.run("user", "until test -e /tmp/written; do sleep 0.1; done")
	_, err := there.Snapshot(t.Context(), s.name, "taken", "data")
	s.check(err)
	s.done("snapshot taken")
	s.run("user", "echo now >/data/f; sync /data/f")
	of := func(source *corev1.TypedLocalObjectReference) func(*corev1.PersistentVolumeClaimSpec) {
		return func(c *corev1.PersistentVolumeClaimSpec) { c.DataSource = source }
	}
	s.claim("restored", "512Mi", of(lab.OfSnapshot("taken")))
	s.claim("cloned", "256Mi", of(lab.OfClaim("data")))
	s.pod("reader", script("vm-a", "cat /restored/f /cloned/f; test $(df --output=size -B1M /restored | tail -1) -gt 400", "restored", "cloned"))
	s.comes("reader", corev1.PodSucceeded)
	if read := s.log("reader"); read != "then\nnow" {
		t.Errorf("read %q", read)
	}
	if is := s.run("user", "cat /data/f"); is != "now" {
		t.Errorf("the volume has %q", is)
	}
}
