// Package scaler keeps one server pod for each storage node, by scaling the servers' StatefulSet.
// DESIGN.md has the rules.
package scaler

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"regexp"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/internal/wait"
)

// Target names a StatefulSet. It is a flag value; the zero value means none.
type Target struct{ namespace, name string }

var targetSyntax = regexp.MustCompile(`^([a-z0-9][-a-z0-9]{0,62})/([a-z0-9][-.a-z0-9]{0,252})$`)

// Set implements pflag.Value.
func (t *Target) Set(value string) error {
	parts := targetSyntax.FindStringSubmatch(value)
	if parts == nil {
		return errors.New("must be NAMESPACE/STATEFULSET, such as gabion/gabion-server")
	}
	t.namespace, t.name = parts[1], parts[2]
	return nil
}

func (t Target) String() string { return strings.TrimPrefix(t.namespace+"/"+t.name, "/") }

// Type implements pflag.Value.
func (Target) Type() string { return "string" }

// Enabled reports whether t names a StatefulSet.
func (t Target) Enabled() bool { return t != Target{} }

// Scaler scales one StatefulSet. Several instances may run concurrently.
type Scaler struct {
	Target Target
	API    *kube.Client
	// Down returns how many of the cluster's registered servers are not up.
	Down func(context.Context) (int64, error)
	Log  *slog.Logger

	calm   calm
	told   string // the last event that was created
	logged string // the last message that was logged
}

// calm is an unbroken series of rounds that could have scaled down the same pods.
type calm struct {
	identity string
	since    time.Time
}

const (
	pause = 5 * time.Second // between rounds
	// settle is how long a calm must last. A rollout that can proceed replaces a pod sooner, and
	// the metadata service notices a dead server sooner.
	settle = 15 * time.Second
	// repeat is the interval of a lasting report, because Kubernetes keeps events for an hour.
	repeat = 30 * time.Minute
)

// Run scales until ctx ends.
func (s *Scaler) Run(ctx context.Context) {
	for ; ctx.Err() == nil; wait.Sleep(ctx, pause) {
		s.round(ctx, time.Now())
	}
}

// report is the outcome of a round, as an event. The zero value says nothing.
type report struct{ kind, reason, message string }

func (s *Scaler) round(ctx context.Context, now time.Time) {
	before := s.calm
	s.calm = calm{}
	set, err := s.API.StatefulSet(ctx, s.Target.namespace, s.Target.name)
	var r report
	if err == nil && set.Spec.Replicas > 0 { // 0: an operator has stopped the servers
		r, err = s.step(ctx, set, before, now)
	}
	switch {
	case ctx.Err() != nil, errors.Is(err, block.ErrStale): // the next round reads the change
	case err != nil:
		s.tell(ctx, set, now, report{kube.Warning, "ScalingFails", "cannot scale the servers: " + err.Error()})
	default:
		s.tell(ctx, set, now, r)
	}
}

func (s *Scaler) look(ctx context.Context, set kube.StatefulSet) (seen sight, err error) {
	seen.set = set
	if seen.minimum, err = minimumOf(set); err != nil {
		return seen, err
	}
	if seen.nodes, err = s.API.SelectedNodes(ctx, set.Spec.Template.Spec); err != nil {
		return seen, err
	}
	seen.pods, err = s.API.Pods(ctx, s.Target.namespace, set.Spec.Selector.MatchLabels)
	return seen, err
}

// step scales up at once, or down by one pod when that is safe.
func (s *Scaler) step(ctx context.Context, set kube.StatefulSet, before calm, now time.Time) (report, error) {
	seen, err := s.look(ctx, set)
	if err != nil {
		return report{}, err
	}
	replicas, places := set.Spec.Replicas, seen.places()
	switch wanted := max(places, seen.minimum); {
	case wanted > replicas:
		return s.scale(ctx, seen, "ScaledUp", wanted)
	case wanted == replicas && places < wanted:
		return report{kube.Warning, "TooFewNodes", fmt.Sprintf("the minimum is %s, but there is room for %d: label more storage nodes, or lower the chart value server.replicas "+
			"(before the cluster is bootstrapped, uninstall and install again to do that)",
			text.Count(wanted, "server"), places)}, nil
	case wanted == replicas:
		return report{}, nil
	}
	if why := s.hindrance(ctx, seen); why != "" {
		return report{kube.Warning, "ScaleDownWaits", fmt.Sprintf("not scaling down from %d servers yet: %s", replicas, why)}, nil
	}
	if s.calm = before; s.calm.identity != seen.identity() {
		s.calm = calm{seen.identity(), now}
	}
	if now.Sub(s.calm.since) < settle {
		return report{}, nil
	}
	return s.scale(ctx, seen, "ScaledDown", replicas-1)
}

// hindrance returns why the highest pod must not be deleted now, or "".
func (s *Scaler) hindrance(ctx context.Context, seen sight) string {
	if why := seen.hindrance(); why != "" {
		return why
	}
	switch down, err := s.Down(ctx); {
	case err != nil:
		return "cannot ask the metadata service whether all servers are up: " + err.Error()
	case down > 0:
		return fmt.Sprintf("`gabion node list` shows %s down: start it again, or see `gabion status` for how to replace or remove it", text.Count(down, "server"))
	}
	return ""
}

func (s *Scaler) scale(ctx context.Context, seen sight, reason string, replicas int) (report, error) {
	message := fmt.Sprintf("scaled from %d to %s, for %s", seen.set.Spec.Replicas, text.Count(replicas, "server"), text.Count(seen.places(), "storage node"))
	return report{kube.Normal, reason, message}, s.API.Scale(ctx, s.Target.namespace, seen.set, replicas)
}

// tell logs a report when it is new, and creates its event. Several scalers create only one.
func (s *Scaler) tell(ctx context.Context, set kube.StatefulSet, now time.Time, r report) {
	if r.message != s.logged && r.message != "" {
		level := slog.LevelInfo
		if r.kind == kube.Warning {
			level = slog.LevelWarn
		}
		s.Log.Log(ctx, level, r.message, "statefulset", s.Target.String())
	}
	s.logged = r.message
	occasion := fmt.Sprint(set.Metadata.Generation, " ", now.Truncate(repeat).Unix())
	if r.message == "" || set.Metadata.UID == "" || occasion+r.message == s.told {
		return
	}
	object := kube.Reference{Kind: "StatefulSet", APIVersion: "apps/v1", Namespace: s.Target.namespace, Name: s.Target.name, UID: set.Metadata.UID}
	if err := s.API.Tell(ctx, object, driver.Name, r.kind, r.reason, occasion, r.message); err != nil {
		s.Log.Debug("cannot create an event", "statefulset", s.Target.String(), "err", err)
		return
	}
	s.told = occasion + r.message
}

// Count returns the number of replicas that the storage nodes call for, whether or not a Scaler
// has applied it yet.
func Count(ctx context.Context, api *kube.Client, t Target) (_ int, err error) {
	var seen sight
	if seen.set, err = api.StatefulSet(ctx, t.namespace, t.name); err != nil {
		return 0, err
	}
	if seen.minimum, err = minimumOf(seen.set); err != nil {
		return 0, err
	}
	if seen.nodes, err = api.SelectedNodes(ctx, seen.set.Spec.Template.Spec); err != nil {
		return 0, err
	}
	return max(seen.places(), seen.minimum), nil
}
