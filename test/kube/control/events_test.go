package control_test

import (
	"context"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/kube/lab"
)

// Two controllers report each problem once, and the survivor reports its end. The test runs alone,
// because it kills a server.
func TestClaimEvents(t *testing.T) {
	t.Cleanup(there.Standby.Stop)
	for _, d := range []*lab.Driver{there.Driver, there.Standby} {
		t.Cleanup(d.RestartWith("--claim-event-interval=1s"))
	}
	s := newSpace(t)
	name := strings.Repeat("d", 253) // an event's name is longer still
	s.claim(name, s.class(map[string]string{"replicas": "3"}), "1Gi")
	v := s.bound(name)
	s.pod("writer", []string{"data"}, on("n1"), mounting(name))
	s.attached(v.Name, "n1")
	s.write(v, "n1", 0)
	s.deletePod("writer")
	set := func(flags ...string) {
		_, err := there.Servers[0].CLI(t.Context(), append([]string{"volume", "set", v.Name}, flags...)...)
		testkit.Check(t, err)
	}
	says := func(words ...string) { t.Log(s.says("PersistentVolumeClaim", name, words...)) }

	// The servers read the file at each use. A file stands where the new target's directory should be.
	targets, directory := filepath.Join(there.Backups, "../targets.yaml"), filepath.Join(t.TempDir(), "offsite")
	usual := testkit.Must(os.ReadFile(targets))
	defer os.WriteFile(targets, usual, 0o600)
	testkit.Check(t, os.WriteFile(targets, []byte("targets: {offsite: {init: true, url: "+directory+"}}"), 0o600))
	testkit.Check(t, os.WriteFile(directory, nil, 0o600))
	set("--backup-target", "offsite", "--backup-schedule", "5s")
	says("BackupFailed", `"offsite"`)
	testkit.Check(t, os.Remove(directory))
	says("BackupRecovered")
	set("--backup-schedule", "none")

	node := s.volume(v).GetPlaces()[0].GetNode()
	server := there.Servers[slices.IndexFunc(there.Servers, func(s *cluster.Server) bool { return s.Node == node })]
	server.Kill()
	restart := sync.OnceFunc(func() { testkit.Check(t, server.Start(context.WithoutCancel(t.Context()))) })
	defer restart()
	says("RedundancyLost", "2 of 3 replicas")
	lease, err := there.Client.CoordinationV1().Leases(lab.Namespace).Get(t.Context(), "gabion-claim-events", metav1.GetOptions{})
	testkit.Check(t, err)
	map[string]*lab.Driver{there.Driver.Pod: there.Driver, there.Standby.Pod: there.Standby}[*lease.Spec.HolderIdentity].Stop()
	restart()
	says("RedundancyRestored")

	// `kubectl describe` selects by the UID.
	selector := "source=" + driver.Name + ",involvedObject.uid=" + string(s.getClaim(name).UID)
	events, err := there.Client.CoreV1().Events(s.name).List(t.Context(), metav1.ListOptions{FieldSelector: selector})
	testkit.Check(t, err)
	messages := map[string]bool{}
	for _, e := range events.Items {
		messages[e.Message] = true
	}
	if len(messages) < 4 || len(messages) != len(events.Items) { // on a busy machine, a backup is also late
		t.Errorf("want each event once, got %v", events.Items)
	}
}

// mounting gives a pod a claim whose name is too long for that of a volume.
func mounting(claim string) func(*corev1.Pod) {
	return func(p *corev1.Pod) { p.Spec.Volumes[0].PersistentVolumeClaim.ClaimName = claim }
}
