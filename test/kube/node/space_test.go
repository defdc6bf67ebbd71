package node_test

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"strings"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/apimachinery/pkg/api/resource"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/gabion-storage/gabion/test/kube/internal/nodelab"
	"github.com/gabion-storage/gabion/test/kube/lab"
	"github.com/gabion-storage/gabion/test/kube/vm"
)

// space is a test's own namespace. It logs the completion of each step.
type space struct {
	testing.TB
	name  string
	began time.Time
}

// prefix begins the names of all spaces.
const prefix = "test-"

func newSpace(t testing.TB) *space {
	t.Helper()
	s := &space{TB: t, began: time.Now()}
	ns, err := there.Client.CoreV1().Namespaces().Create(t.Context(), &corev1.Namespace{ObjectMeta: metav1.ObjectMeta{GenerateName: prefix}}, metav1.CreateOptions{})
	s.check(err)
	s.name = ns.Name
	t.Cleanup(func() {
		if t.Failed() {
			there.Report(os.Stderr, s.name, lab.Namespace)
			there.ReportNodes(os.Stderr)
		}
		// Waiting for the end is left to emptied, while the next test runs.
		if err := there.Client.CoreV1().Namespaces().Delete(context.Background(), s.name, metav1.DeleteOptions{}); err != nil {
			t.Error(err)
		}
	})
	return s
}

func (s *space) check(err error) {
	s.Helper()
	if err != nil {
		s.Fatal(err)
	}
}

// done logs that a step is complete.
func (s *space) done(what string, args ...any) {
	fmt.Printf("%6.1f s %s: %s\n", time.Since(s.began).Seconds(), s.Name(), fmt.Sprintf(what, args...))
}

// until waits until a check returns no error.
func (s *space) until(what string, complaint func(context.Context) error) {
	s.Helper()
	if err := lab.Until(s.Context(), nodelab.Timeout, complaint); err != nil {
		s.Fatalf("not %s: %v", what, err)
	}
	s.done("%s", what)
}

// claim makes a claim of the chart's default class for one writing node, unless it is changed.
func (s *space) claim(name, size string, change ...func(*corev1.PersistentVolumeClaimSpec)) {
	s.Helper()
	class := "gabion"
	c := &corev1.PersistentVolumeClaim{ObjectMeta: metav1.ObjectMeta{Name: name}, Spec: corev1.PersistentVolumeClaimSpec{
		StorageClassName: &class, AccessModes: []corev1.PersistentVolumeAccessMode{corev1.ReadWriteOnce},
		Resources: corev1.VolumeResourceRequirements{Requests: corev1.ResourceList{corev1.ResourceStorage: resource.MustParse(size)}},
	}}
	for _, f := range change {
		f(&c.Spec)
	}
	_, err := there.Client.CoreV1().PersistentVolumeClaims(s.name).Create(s.Context(), c, metav1.CreateOptions{})
	s.check(err)
}

// volume is what a claim is bound to.
func (s *space) volume(claim string) *corev1.PersistentVolume {
	s.Helper()
	c, err := there.Client.CoreV1().PersistentVolumeClaims(s.name).Get(s.Context(), claim, metav1.GetOptions{})
	s.check(err)
	v, err := there.Client.CoreV1().PersistentVolumes().Get(s.Context(), c.Spec.VolumeName, metav1.GetOptions{})
	s.check(err)
	return v
}

// script is a pod that runs a script of sh on a node and mounts claims at directories of their
// names.
func script(node, text string, claims ...string) corev1.PodSpec {
	no, second := false, int64(1)
	p := corev1.PodSpec{
		HostNetwork: true, RestartPolicy: corev1.RestartPolicyNever, NodeSelector: map[string]string{corev1.LabelHostname: node},
		AutomountServiceAccountToken: &no, EnableServiceLinks: &no, TerminationGracePeriodSeconds: &second,
		Containers: []corev1.Container{{Name: "c", Image: vm.Image, ImagePullPolicy: corev1.PullNever, Command: []string{"sh", "-euc", text}}},
	}
	for _, claim := range claims {
		p.Volumes = append(p.Volumes, corev1.Volume{Name: claim, VolumeSource: corev1.VolumeSource{
			PersistentVolumeClaim: &corev1.PersistentVolumeClaimVolumeSource{ClaimName: claim},
		}})
		p.Containers[0].VolumeMounts = append(p.Containers[0].VolumeMounts, corev1.VolumeMount{Name: claim, MountPath: "/" + claim})
	}
	return p
}

func (s *space) pod(name string, spec corev1.PodSpec) {
	s.Helper()
	_, err := there.Client.CoreV1().Pods(s.name).Create(s.Context(), &corev1.Pod{ObjectMeta: metav1.ObjectMeta{Name: name}, Spec: spec}, metav1.CreateOptions{})
	s.check(err)
}

// comes waits until a pod is in a phase. The Failed phase is final.
func (s *space) comes(name string, phase corev1.PodPhase) {
	s.Helper()
	var failed string
	s.until(fmt.Sprintf("pod %s %s", name, phase), func(ctx context.Context) error {
		p, err := there.Client.CoreV1().Pods(s.name).Get(ctx, name, metav1.GetOptions{})
		switch {
		case err != nil:
			return err
		case p.Status.Phase == corev1.PodFailed:
			failed = fmt.Sprintf("pod %s failed: %s %s: %s", name, p.Status.Reason, p.Status.Message, s.log(name))
			return nil
		case p.Status.Phase != phase:
			return fmt.Errorf("it is %s: %+v", p.Status.Phase, p.Status.ContainerStatuses)
		}
		return nil
	})
	if failed != "" {
		s.Fatal(failed)
	}
}

// log returns a pod's output.
func (s *space) log(name string) string {
	s.Helper()
	p, err := there.Client.CoreV1().Pods(s.name).Get(s.Context(), name, metav1.GetOptions{})
	s.check(err)
	text, err := there.Kubelet(s.Context(), p.Spec.NodeName, http.MethodGet, fmt.Sprintf("/containerLogs/%s/%s/c", s.name, name), nil)
	s.check(err)
	return strings.TrimSpace(text)
}

// run runs a script in a running pod and returns its output.
func (s *space) run(name, text string) string {
	s.Helper()
	p, err := there.Client.CoreV1().Pods(s.name).Get(s.Context(), name, metav1.GetOptions{})
	s.check(err)
	said, err := runIn(s.Context(), p, "c", text)
	s.check(err)
	return strings.TrimSpace(said)
}

// runIn runs a shell script in a container.
func runIn(ctx context.Context, p *corev1.Pod, container, text string) (string, error) {
	// The kubelet cuts the command line at spaces.
	command := "sh -euc " + strings.ReplaceAll(text, " ", "\t")
	return there.Kubelet(ctx, p.Spec.NodeName, http.MethodPost, fmt.Sprintf("/run/%s/%s/%s", p.Namespace, p.Name, container), url.Values{"cmd": {command}})
}

// end deletes a pod and waits until it is gone.
func (s *space) end(name string) {
	s.Helper()
	s.check(there.Client.CoreV1().Pods(s.name).Delete(s.Context(), name, metav1.DeleteOptions{}))
	s.until("pod "+name+" gone", func(ctx context.Context) error {
		p, err := there.Client.CoreV1().Pods(s.name).Get(ctx, name, metav1.GetOptions{})
		if apierrors.IsNotFound(err) {
			return nil
		}
		return errors.Join(err, fmt.Errorf("it is %s", p.Status.Phase))
	})
}
