package plugin

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/csi/kube/bindings"
	"github.com/gabion-storage/gabion/csi/kube/claimevents"
	"github.com/gabion-storage/gabion/csi/node"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
)

const (
	// surveyInterval is the pause between surveys. A state is reported once two surveys in a row
	// have found it, so that a failover or an unstage causes no event.
	surveyInterval = 15 * time.Second
	// eventGap is the least time between two attempts to report on one volume.
	eventGap = time.Minute
	// eventRepeat is when a lasting problem is reported again. Kubernetes keeps events for an hour.
	eventRepeat = 30 * time.Minute
	// eventsPerSurvey bounds the load on the API server when all volumes fail together.
	eventsPerSurvey = 10
)

// followClaims records the volumes' claims, and reports on them the problems that only the cluster
// knows of, until ctx ends.
func (p *Plugin) followClaims(ctx context.Context) {
	api, err := kube.Connect(p.Kube.ConfigFile)
	if err != nil {
		p.log.Warn("volumes will not follow their claims, and their problems will not be reported as Kubernetes events", "err", err)
		return
	}
	defer api.Close()
	var tracking sync.WaitGroup
	defer tracking.Wait()
	tracking.Go(func() { bindings.Run(ctx, bindings.Config{API: api, Cluster: p.client, NFS: p.NFS, Log: p.log}) })
	namespace, name, _ := strings.Cut(p.ClaimEvents.String(), "/")
	claimevents.Run(ctx, claimevents.Config{
		API: api, Cluster: p.client, Namespace: namespace, Lease: name + "-claim-events", Identity: p.Node, Interval: p.ClaimEventInterval, Log: p.log,
	})
}

// reportVolumes reports the problems of mounted volumes as Kubernetes events, until ctx ends.
func (p *Plugin) reportVolumes(ctx context.Context) {
	api, err := kube.Connect(p.Kube.ConfigFile)
	if err != nil {
		p.log.Warn("volume problems will not be reported as Kubernetes events", "err", err)
		return
	}
	defer api.Close()
	r := reporter{api: api, node: p.Node, log: p.log}
	for wait.Sleep(ctx, surveyInterval); ctx.Err() == nil; wait.Sleep(ctx, surveyInterval) {
		if survey, err := p.survey(ctx); err == nil {
			r.report(ctx, survey, time.Now())
		} else if ctx.Err() == nil {
			p.log.Warn("cannot check the health of this node's volumes", "err", err)
		}
	}
}

func (p *Plugin) survey(ctx context.Context) ([]node.Status, error) {
	devices, err := p.Devices.Attacher.FindAll()
	if err != nil {
		if len(devices) == 0 {
			return nil, err
		}
		p.log.Warn("cannot check the health of some volumes", "err", err)
	}
	list, err := p.stager.Survey(ctx, devices)
	if shares := p.Devices.shares.Load(); shares != nil {
		list = shares.Survey(list)
	}
	return list, err
}

// reporter turns surveys into events. It is not safe for concurrent use.
type reporter struct {
	api     *kube.Client
	node    string
	log     *slog.Logger
	volumes map[block.VolumeID]*reported // those of the last survey
}

// reported is what a reporter remembers about a volume.
type reported struct {
	node.Status           // in the last survey
	reason      string    // of the last event; empty after a recovery
	sent, tried time.Time // the last event, and the last attempt
}

func (v *reported) due(now time.Time) bool {
	return now.Sub(v.tried) >= eventGap && (v.Reason != v.reason || v.Reason != "" && now.Sub(v.sent) >= eventRepeat)
}

// report creates the events that are due after a survey. A later call retries those that fail.
func (r *reporter) report(ctx context.Context, survey []node.Status, now time.Time) {
	var due []*reported
	before := r.volumes
	r.volumes = make(map[block.VolumeID]*reported, len(survey))
	for _, status := range survey {
		v := before[status.Volume]
		if v == nil {
			v = &reported{}
		}
		confirmed := v.Reason == status.Reason
		v.Status, r.volumes[status.Volume] = status, v
		if confirmed && v.due(now) {
			due = append(due, v)
		}
	}
	slices.SortStableFunc(due, func(a, b *reported) int { return a.tried.Compare(b.tried) }) // so that none starves
	for _, v := range due[:min(len(due), eventsPerSurvey)] {
		v.tried = now
		if err := r.send(ctx, v.Status, now); err == nil {
			v.reason, v.sent = v.Reason, now
		} else if ctx.Err() == nil {
			r.log.Warn("cannot create a Kubernetes event; will retry", "volume_id", v.Volume, "reason", v.Reason, "err", err)
		}
	}
}

func (r *reporter) send(ctx context.Context, s node.Status, now time.Time) error {
	object, err := r.subject(ctx, s)
	if err != nil {
		return err
	}
	kind := kube.Warning
	if s.Reason == "" {
		kind, s.Reason, s.Message = kube.Normal, "VolumeRecovered", "it works again"
	}
	message := fmt.Sprintf("Volume %s on node %s: %s.", s.Volume, r.node, s.Message)
	return r.api.Tell(ctx, object, driver.Name, kind, s.Reason, now.Format(time.RFC3339), message)
}

// kubeletTarget matches the kubelet's target paths, and captures the PersistentVolume's name.
var kubeletTarget = regexp.MustCompile(`/(?:volumes/kubernetes\.io~csi|volumeDevices/publish)/([^/]+)/[^/]+$`)

// subject returns the volume's claim or, if that cannot be found, this node.
func (r *reporter) subject(ctx context.Context, s node.Status) (kube.Reference, error) {
	for _, path := range s.Mounts {
		if match := kubeletTarget.FindStringSubmatch(path); match != nil {
			claim, err := r.api.Claim(ctx, match[1], s.Volume.String())
			if !errors.Is(err, block.ErrNotFound) && !errors.Is(err, block.ErrPermission) {
				return claim, err
			}
			break
		}
	}
	// As in the kubelet's events, the node's name stands for its UID.
	return kube.Reference{Kind: "Node", APIVersion: "v1", Name: r.node, UID: r.node}, nil
}
