package kubectl

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/text"
)

const (
	container      = "server"
	usualNamespace = "gabion"
	probeLimit     = 10 * time.Second // for each pod
)

// pod holds the fields of a Kubernetes Pod that say whether it can run a command.
type pod struct {
	Metadata struct {
		Name, Namespace, DeletionTimestamp string
		Labels                             map[string]string
	}
	Spec struct {
		NodeName   string
		Containers []struct{ Command []string }
	}
	Status struct {
		Conditions        []condition
		ContainerStatuses []struct {
			Name  string
			State struct{ Running *struct{} }
		}
	}
}

type condition struct{ Type, Status string }

func (p pod) String() string  { return p.Metadata.Namespace + "/" + p.Metadata.Name }
func (p pod) release() string { return p.Metadata.Labels["app.kubernetes.io/instance"] }

// isGabion looks at the command, because a parent chart can change the name in the labels.
func (p pod) isGabion() bool {
	for _, c := range p.Spec.Containers {
		if slices.Contains(c.Command, "gabion") {
			return true
		}
	}
	return false
}

func (p pod) running() bool {
	for _, c := range p.Status.ContainerStatuses {
		if c.Name == container {
			return c.State.Running != nil
		}
	}
	return false
}

// rank is lowest for the best pod. Unready ones count, because none is ready without a quorum.
func (p pod) rank() int {
	switch {
	case p.Metadata.DeletionTimestamp != "":
		return 2
	case !slices.Contains(p.Status.Conditions, condition{"Ready", "True"}):
		return 1
	}
	return 0
}

// findPod returns a pod that has just run a harmless command. A pod on a dead node looks ready for a
// while, and the user's command cannot be tried twice, since it may have had an effect.
func (l *Line) findPod(ctx context.Context, a *app.App) (pod, error) {
	pods, err := l.visiblePods(ctx, a.Err)
	if err == nil {
		pods, err = l.candidates(pods)
	}
	if err != nil {
		return pod{}, err
	}
	for _, p := range pods {
		if err = l.probe(ctx, p); err == nil || ctx.Err() != nil || errors.Is(err, block.ErrPermission) {
			return p, cmp.Or(ctx.Err(), err)
		}
		a.Notice(fmt.Sprintf("skipping pod %s: %v", p, err))
	}
	return pod{}, fmt.Errorf("%w: no server pod can run a command", block.ErrUnavailable)
}

func (l *Line) probe(ctx context.Context, p pod) error {
	ctx, cancel := context.WithTimeout(ctx, probeLimit)
	defer cancel()
	out, err := l.exec(ctx, p, nil, "version").CombinedOutput()
	said := app.Printable(string(bytes.TrimSpace(out)))
	switch {
	case err == nil:
		return nil
	case ctx.Err() != nil:
		return fmt.Errorf("no answer within %v", probeLimit)
	case strings.Contains(said, " is forbidden: "):
		return fmt.Errorf("%w: %s", block.ErrPermission, said)
	}
	return errors.New(cmp.Or(said, err.Error()))
}

// visiblePods searches all namespaces or, for a user who may not, the context's and the usual one.
func (l *Line) visiblePods(ctx context.Context, stderr io.Writer) ([]pod, error) {
	if l.namespace != "" {
		return l.listPods(ctx, stderr, "--namespace="+l.namespace)
	}
	pods, refusal := l.listPods(ctx, stderr, "--all-namespaces")
	if !errors.Is(refusal, block.ErrPermission) {
		return pods, refusal
	}
	for _, scope := range [][]string{nil, {"--namespace=" + usualNamespace}} {
		if pods, err := l.listPods(ctx, stderr, scope...); len(pods) > 0 || err != nil && !errors.Is(err, block.ErrPermission) {
			return pods, err
		}
	}
	return nil, app.WithAdvice(refusal, "Name the installation's namespace with --gabion-namespace")
}

// listPods passes the terminal on, because kubectl may ask the user to log in.
func (l *Line) listPods(ctx context.Context, stderr io.Writer, scope ...string) ([]pod, error) {
	cmd := l.kubectl(ctx, append([]string{"get", "pods", "--selector=app.kubernetes.io/component=server", "--output=json"}, scope...)...)
	refusal := &lastLine{to: stderr, prefix: "Error from server (Forbidden): "}
	if cmd.Stderr = refusal; process.IsTerminal(os.Stdin) {
		cmd.Stdin = os.Stdin
	}
	out, err := cmd.Output()
	switch reason, refused := refusal.finish(); {
	case ctx.Err() != nil:
		return nil, ctx.Err()
	case refused:
		return nil, fmt.Errorf("%w: %s", block.ErrPermission, reason)
	case err != nil:
		return nil, fmt.Errorf("%w: kubectl cannot list the server pods: %v", block.ErrUnavailable, err)
	}
	var list struct{ Items []pod }
	if err := json.Unmarshal(out, &list); err != nil {
		return nil, fmt.Errorf("%w: kubectl did not print a list of pods: %v", block.ErrFormat, err)
	}
	return slices.DeleteFunc(list.Items, func(p pod) bool { return !p.isGabion() || l.release != "" && p.release() != l.release }), nil
}

// candidates returns the running pods, the best first. It never chooses among installations, even if
// only one is running.
func (l *Line) candidates(pods []pod) ([]pod, error) {
	var installations []string
	for _, p := range pods {
		installations = append(installations, "--gabion-namespace "+p.Metadata.Namespace+" --gabion-release "+p.release())
	}
	slices.Sort(installations)
	switch installations = slices.Compact(installations); {
	case len(installations) == 0:
		return nil, fmt.Errorf("%w: there is no server pod of Gabion: check --context, --gabion-namespace and --gabion-release; "+
			"if the servers are outside Kubernetes, %s", block.ErrNotFound, runDirectly)
	case len(installations) > 1:
		return nil, process.Usagef("there are %d installations: add one of %s", len(installations), text.FirstFew(installations, 10))
	}
	namespace := pods[0].Metadata.Namespace
	pods = slices.DeleteFunc(pods, func(p pod) bool { return !p.running() || l.node != "" && p.Spec.NodeName != l.node })
	if len(pods) == 0 {
		return nil, fmt.Errorf("%w: no server pod is running%s: see `kubectl -n %s get pods -o wide`",
			block.ErrUnavailable, app.Choose(l.node == "", "", " on node "+text.Quote(l.node)), namespace)
	}
	slices.SortStableFunc(pods, func(a, b pod) int { return a.rank() - b.rank() })
	return pods, nil
}
