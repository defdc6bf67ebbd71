package node_test

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/gabion-storage/gabion/test/kube/internal/nodelab"
	"github.com/gabion-storage/gabion/test/kube/lab"
)

// failover is how long a pod may be unavailable once Kubernetes knows that its node is down.
const failover = time.Minute

// A node freezes under a writing pod, and resumes after the pod has moved to another node. The old
// pod's pending writes are never applied, and the node accepts pods again without intervention.
func TestNodeFrozen(t *testing.T) {
	s := newSpace(t)
	s.writesOnB()
	id := s.volume("data-db-0").Spec.CSI.VolumeHandle
	s.check(there.Machines["vm-b"].Signal(syscall.SIGSTOP))
	thaw := sync.OnceValue(func() error { return there.Machines["vm-b"].Signal(syscall.SIGCONT) })
	t.Cleanup(func() { _ = thaw() })
	s.movesToA()
	s.check(thaw())
	s.until("the old device failed for good", func(ctx context.Context) error {
		p, err := there.Plugin(ctx, "vm-b")
		if err != nil {
			return err
		}
		log, err := there.Kubelet(ctx, "vm-b", http.MethodGet, "/containerLogs/"+lab.Namespace+"/"+p.Name+"/driver", nil)
		for line := range strings.Lines(log) {
			if strings.Contains(line, "failing a device permanently") && strings.Contains(line, id) {
				return nil
			}
		}
		return errors.Join(err, errors.New("its plugin does not say so"))
	})
	s.until("the old node in service", func(ctx context.Context) error {
		n, err := there.Client.CoreV1().Nodes().Get(ctx, "vm-b", metav1.GetOptions{})
		if err == nil && (!nodelab.Ready(n) || len(n.Spec.Taints) > 0) {
			err = fmt.Errorf("it has the taints %v", n.Spec.Taints)
		}
		return err
	})
	s.writes("db-0", "vm-a")
	s.run("db-0", "n=$(wc -l </data/log); head -n $n /data/log >/tmp/log; seq $n | cmp - /tmp/log")
	s.claim("new", "64Mi")
	s.pod("new", script("vm-b", "touch /new/file", "new"))
	s.comes("new", corev1.PodSucceeded)
}

// A node loses power under a writing pod. The pod resumes elsewhere with all its durable data,
// without intervention.
func TestNodeLost(t *testing.T) {
	s := newSpace(t)
	s.writesOnB()
	v := s.volume("data-db-0")
	safe, err := s.written(s.Context(), "db-0", "vm-b")
	s.check(err)
	there.Machines["vm-b"].Stop()
	s.movesToA()
	if old, err := there.Open(s.Context(), v.Spec.CSI.VolumeHandle, "vm-b"); err == nil {
		old.Abort()
		t.Error("the lost node may still write")
	}
	s.writes("db-0", "vm-a")
	var found int
	if _, err := fmt.Sscan(s.log("db-0"), &found); err != nil || found < safe {
		t.Errorf("the pod found %d where %d was safe, %v", found, safe, err)
	}
}

// writesOnB has the pod db-0 of a StatefulSet write on the second node. The pod continues from its
// predecessor's last number. Until the test ends, a node is fenced as soon as it is NotReady.
func (s *space) writesOnB() {
	s.Helper()
	s.check(there.WaitReady(s.Context(), "vm-b"))
	s.done("the second node ready")
	s.Cleanup(there.Driver.RestartWith("--fence-grace=1s"))
	s.set("db", 1, &corev1.Affinity{NodeAffinity: &corev1.NodeAffinity{PreferredDuringSchedulingIgnoredDuringExecution: []corev1.PreferredSchedulingTerm{{
		Weight: 100, Preference: corev1.NodeSelectorTerm{MatchExpressions: []corev1.NodeSelectorRequirement{{
			Key: corev1.LabelHostname, Operator: corev1.NodeSelectorOpIn, Values: []string{"vm-b"},
		}}},
	}}}}, "tail -n 1 /data/log || true; "+strings.Replace(writer, "n=0", "n=$(cat /data/log 2>/dev/null | wc -l)", 1))
	s.comes("db-0", corev1.PodRunning)
	s.writes("db-0", "vm-b")
}

// movesToA waits until the pod runs on the first node: soon after Kubernetes knows that the second
// one is down.
func (s *space) movesToA() {
	s.Helper()
	s.until("node NotReady", func(ctx context.Context) error {
		n, err := there.Client.CoreV1().Nodes().Get(ctx, "vm-b", metav1.GetOptions{})
		if err == nil && nodelab.Ready(n) {
			err = errors.New("it is ready")
		}
		return err
	})
	lost := time.Now()
	s.until("the pod on the other node", func(ctx context.Context) error {
		p, err := there.Client.CoreV1().Pods(s.name).Get(ctx, "db-0", metav1.GetOptions{})
		if err == nil && (p.Spec.NodeName != "vm-a" || p.Status.Phase != corev1.PodRunning) {
			err = fmt.Errorf("it is %s on %s: %+v", p.Status.Phase, p.Spec.NodeName, p.Status.Conditions)
		}
		return err
	})
	if took := time.Since(lost); took > failover {
		s.Errorf("the pod was away for %v", took)
	}
}
