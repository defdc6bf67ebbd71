package node_test

import (
	"context"
	"fmt"
	"slices"
	"testing"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/gabion-storage/gabion/internal/testkit/churn"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Twenty times, the exporter's pod ends while the two other nodes loop over mkdir, rename and
// unlink. The same processes must advance before the handover and after it. Plugins are also
// replaced: the exporter's alone, and a client's together with a handover.
func TestSharedHandovers(t *testing.T) {
	s := newSharedSpace(t, "gabion", "64Mi", "vm-c")
	s.cli("volume", "set", s.id, "--iops", "100") // so that the calls spend their time in the server
	loopOn := func(round int, nodes ...string) {
		for _, node := range nodes {
			s.pod(node, script(node, fmt.Sprintf("exec perl -e '%s' /data/%s-%d", churn.Perl, node, round), "data"))
		}
		s.appenders = append(s.appenders, nodes...)
		s.progress()
	}
	loopOn(0, "vm-a", "vm-b")
	for round := 1; round <= 20; round++ {
		old := s.exporter().GetNode()
		s.appenders = slices.DeleteFunc(s.appenders, func(node string) bool { return node == old })
		awaitPlugin := func() {}
		if round%10 == 3 {
			awaitPlugin = s.stopPlugin(s.appenders[0])
		}
		s.end(old)
		s.movesFrom(old)
		awaitPlugin()
		loopOn(round, old)
		s.done("all loops have advanced after handover %d", round)
		if round%10 == 5 {
			s.pause("the exporter's plugin was replaced", func() { s.stopPlugin(s.exporter().GetNode())() })
		}
	}
}

// stopPlugin deletes the pod of a node's plugin, which gets SIGTERM. await waits for the next pod.
func (s *sharedSpace) stopPlugin(node string) (await func()) {
	old, err := there.Plugin(s.Context(), node)
	s.check(err)
	s.check(there.Client.CoreV1().Pods(old.Namespace).Delete(s.Context(), old.Name, metav1.DeleteOptions{}))
	return func() {
		s.until("another plugin on "+node, func(ctx context.Context) error {
			p, err := there.Plugin(ctx, node)
			if err == nil && (p.Name == old.Name || p.Status.Phase != corev1.PodRunning) {
				err = fmt.Errorf("%s is %s", p.Name, p.Status.Phase)
			}
			return err
		})
	}
}

// After its file system has stopped twice, a claim works again for the pods that have it mounted.
func TestSharedStopped(t *testing.T) {
	s := newSharedSpace(t, "gabion", "64Mi", "vm-a")
	s.pod("vm-b", script("vm-b", "exec sleep infinity", "data"))
	s.comes("vm-b", corev1.PodRunning)
	for round := range 2 {
		stopped := s.attachment()
		device := "$(grep -l " + s.id + " /sys/block/nbd*/backend | cut -d/ -f4)"
		_, err := s.onNode(s.exporter().GetNode(), "echo test >/sys/fs/ext4/"+device+"/trigger_fs_error")
		s.check(err)
		s.until("exported again", func(context.Context) error {
			if now := s.attachment(); now == "" || now == stopped {
				return fmt.Errorf("the attachment is %q", now)
			}
			return nil
		})
		for _, pod := range []string{"vm-a", "vm-b"} {
			s.run(pod, fmt.Sprintf("timeout 180 sh -c 'until mkdir /data/%s-%d; do sleep 0.2; done'", pod, round))
		}
		s.done("writable again")
	}
}

// attachment returns the id of the exporter's attachment, or "".
func (s *sharedSpace) attachment() string {
	v, err := there.API.GetVolume(s.Context(), &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: s.id}})
	s.check(err)
	for _, a := range v.GetAttachments() {
		if !a.GetNfsClient() {
			return a.GetId()
		}
	}
	return ""
}
