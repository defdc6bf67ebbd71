package standin

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"

	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/test/kube/lab"
)

const restartPause = 3 * time.Second

type pod struct {
	*corev1.Pod // as it was scheduled
	kubelet     *Kubelet
	dir, ip     string
	image       string   // the directory of its programs
	env         []string // NAME=VALUE
	wanted      context.Context
	delete      context.CancelFunc // ends wanted

	started, ended atomic.Bool
}

func (p *pod) container() *corev1.Container { return &p.Spec.Containers[0] }

func (p *pod) logFile() string { return p.dir + ".log" }

// run keeps the container running until the pod is deleted, and then completes the deletion.
func (p *pod) run(ctx context.Context) {
	defer context.AfterFunc(ctx, p.delete)()
	log, err := os.OpenFile(p.logFile(), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		fmt.Fprintln(os.Stderr, "standin:", err)
		return
	}
	defer func() { _ = log.Close() }()
	if p.image = p.kubelet.Image(p.Spec.NodeName, p.container().Image); p.image == "" {
		p.report(ctx, corev1.PodPending, "ImagePullBackOff", false)
		<-p.wanted.Done()
	}
	for ; p.wanted.Err() == nil; wait.Sleep(p.wanted, restartPause) {
		fmt.Fprintln(log, "=== the container has ended:", p.runContainer(ctx, log))
		p.started.Store(false)
		p.report(ctx, corev1.PodRunning, "CrashLoopBackOff", false)
	}
	p.ended.Store(true)
	p.persist(ctx, func() error {
		now := metav1.DeleteOptions{GracePeriodSeconds: new(int64), Preconditions: &metav1.Preconditions{UID: &p.UID}}
		return p.kubelet.Plane.Client.CoreV1().Pods(p.Namespace).Delete(ctx, p.Name, now)
	})
}

func (p *pod) runContainer(ctx context.Context, log *os.File) error {
	if err := p.prepare(ctx); err != nil {
		return err
	}
	cmd := p.command(ctx, p.expand(slices.Concat(p.container().Command, p.container().Args)))
	cmd.Stdout, cmd.Stderr = log, log
	if err := cmd.Start(); err != nil {
		return err
	}
	p.report(ctx, corev1.PodRunning, "", false)
	alive, exit := context.WithCancel(ctx)
	var helpers sync.WaitGroup
	defer helpers.Wait()
	defer exit()
	helpers.Go(func() { p.probe(alive, log) })
	helpers.Go(func() {
		for alive.Err() == nil && p.wanted.Err() == nil {
			wait.Sleep(alive, syncPause)
			_ = p.syncConfigMaps(alive) // the next attempt follows
		}
		grace, cancel := context.WithTimeout(alive, time.Duration(*p.Spec.TerminationGracePeriodSeconds)*time.Second)
		defer cancel()
		if hooks := p.container().Lifecycle; hooks != nil && hooks.PreStop != nil {
			out, err := p.command(grace, hooks.PreStop.Exec.Command).CombinedOutput()
			fmt.Fprintf(log, "=== preStop: %v %s\n", err, out)
		}
		if alive.Err() == nil {
			p.kubelet.announceStop(p)
			_ = cmd.Process.Signal(syscall.SIGTERM)
		}
		<-grace.Done()
		_ = cmd.Process.Kill()
	})
	return cmd.Wait()
}

// probe runs the startup probe until it succeeds, and then the readiness probe.
func (p *pod) probe(ctx context.Context, log io.Writer) {
	startup, readiness := p.container().StartupProbe, p.container().ReadinessProbe
	for startup != nil && p.try(ctx, startup) != nil && ctx.Err() == nil {
		wait.Sleep(ctx, time.Duration(startup.PeriodSeconds)*time.Second)
	}
	p.started.Store(ctx.Err() == nil && p.wanted.Err() == nil)
	for failures := readiness.FailureThreshold; ctx.Err() == nil; wait.Sleep(ctx, time.Duration(readiness.PeriodSeconds)*time.Second) {
		if err := p.try(ctx, readiness); err == nil {
			failures = 0
		} else if failures++; ctx.Err() == nil {
			fmt.Fprintln(log, "=== not ready:", err)
		}
		_, unready := p.kubelet.Unready.Load(p.UID)
		p.report(ctx, corev1.PodRunning, "", !unready && failures < readiness.FailureThreshold)
	}
}

func (p *pod) try(ctx context.Context, probe *corev1.Probe) error {
	ctx, cancel := context.WithTimeout(ctx, time.Duration(probe.TimeoutSeconds)*time.Second)
	defer cancel()
	if probe.Exec != nil {
		if out, err := p.command(ctx, probe.Exec.Command).CombinedOutput(); err != nil {
			return fmt.Errorf("%w: %s", err, out)
		}
		return nil
	}
	ports := p.container().Ports
	port := ports[slices.IndexFunc(ports, func(port corev1.ContainerPort) bool { return port.Name == probe.HTTPGet.Port.StrVal })]
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, fmt.Sprint("http://", p.ip, ":", port.ContainerPort, filepath.Join("/", probe.HTTPGet.Path)), nil)
	if err != nil {
		return err
	}
	answer, err := http.DefaultClient.Do(request)
	if err != nil {
		return err
	}
	if answer.StatusCode != http.StatusOK {
		err = fmt.Errorf("the status is %s", answer.Status)
	}
	_ = answer.Body.Close()
	return err
}

// report stores the pod's status. waiting is the reason why its container does not run, or "".
func (p *pod) report(ctx context.Context, phase corev1.PodPhase, waiting string, ready bool) {
	condition := corev1.PodCondition{Type: corev1.PodReady, Status: corev1.ConditionFalse, LastTransitionTime: p.CreationTimestamp}
	if ready {
		condition.Status = corev1.ConditionTrue
	}
	status := corev1.PodStatus{Phase: phase, PodIP: p.ip, Conditions: []corev1.PodCondition{condition}}
	state := corev1.ContainerState{Running: &corev1.ContainerStateRunning{StartedAt: p.CreationTimestamp}}
	if waiting != "" {
		state = corev1.ContainerState{Waiting: &corev1.ContainerStateWaiting{Reason: waiting}}
	}
	for _, c := range p.Spec.Containers {
		status.ContainerStatuses = append(status.ContainerStatuses,
			corev1.ContainerStatus{Name: c.Name, Image: c.Image, State: state, Ready: ready, Started: new(p.started.Load())})
	}
	p.persist(ctx, func() error {
		patch, err := json.Marshal(struct {
			Metadata map[string]types.UID `json:"metadata"`
			Status   corev1.PodStatus     `json:"status"`
		}{map[string]types.UID{"uid": p.UID}, status})
		if err == nil {
			_, err = p.kubelet.Plane.Client.CoreV1().Pods(p.Namespace).Patch(ctx, p.Name, types.StrategicMergePatchType, patch, metav1.PatchOptions{}, "status")
		}
		return err
	})
}

// persist repeats a call until it succeeds, or the pod is gone or replaced.
func (p *pod) persist(ctx context.Context, call func() error) {
	err := lab.Until(ctx, lab.Timeout, func(context.Context) error {
		if err := call(); !apierrors.IsNotFound(err) && !apierrors.IsConflict(err) && (!apierrors.IsInvalid(err) || p.wanted.Err() == nil) {
			return err
		}
		return nil
	})
	if err != nil && ctx.Err() == nil {
		fmt.Fprintf(os.Stderr, "standin: pod %s: %v\n", p.Name, err)
	}
}
