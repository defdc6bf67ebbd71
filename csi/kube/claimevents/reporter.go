// Package claimevents reports lost redundancy and failing backups as Kubernetes events on the claim.
// See DESIGN.md.
package claimevents

import (
	"context"
	"errors"
	"log/slog"
	"time"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// The range of Config.Interval. Kubernetes keeps an event for an hour, so a warning must be repeated
// within that time.
const (
	MinInterval     = time.Second
	DefaultInterval = 15 * time.Second
	MaxInterval     = time.Hour / repeatRounds
)

// These are multiples of Config.Interval.
const (
	leaseRounds   = 4
	settleRounds  = 4
	unboundRounds = 40
	repeatRounds  = 120
)

const (
	eventsPerRound = 50
	listingPage    = 2000
)

// API is the part of kube.Client that the reporter uses.
type API interface {
	Lease(ctx context.Context, namespace, name string) (kube.Lease, error)
	StoreLease(ctx context.Context, namespace string, l kube.Lease) error
	Events(ctx context.Context, component string) ([]kube.Event, error)
	PersistentVolumeClaim(ctx context.Context, namespace, name string) (kube.PersistentVolumeClaim, error)
	Tell(ctx context.Context, object kube.Reference, component, kind, reason, occasion, message string) error
}

// Config describes one controller's reporter.
type Config struct {
	API              API
	Cluster          metapb.MetadataClient
	Namespace, Lease string
	Identity         string // unique among the controllers
	Interval         time.Duration
	Log              *slog.Logger
}

type reporter struct {
	Config
	lease     kube.Lease // as last read; its holder is the controller that reports
	changedAt time.Time  // when that version was first seen
	ledger    ledger     // nil: another controller may have reported since
}

// Run reports until ctx ends. Several controllers may run it concurrently.
func Run(ctx context.Context, c Config) {
	r := reporter{Config: c}
	for failures := 0; wait.Sleep(ctx, c.Interval); {
		if err := r.round(ctx); err == nil || ctx.Err() != nil {
			failures = 0
		} else if failures++; failures%repeatRounds == 1 {
			c.Log.Warn("cannot report problems as events on claims; will retry", "err", err)
		}
	}
}

func (r *reporter) round(ctx context.Context) error {
	if open, err := r.openLease(ctx, time.Now()); !open {
		return err
	}
	if !r.holdsLease() {
		r.ledger = nil
	}
	pages, err := r.listVolumes(ctx)
	if err != nil {
		return err
	}
	now := time.Now()
	ctx, cancel := context.WithTimeout(ctx, leaseRounds*r.Interval/2)
	defer cancel()
	if taken, err := r.takeLease(ctx, now); !taken {
		return err
	}
	if r.ledger == nil {
		events, err := r.API.Events(ctx, driver.Name)
		if err != nil {
			r.Log.Warn("cannot read earlier events on claims; some may be repeated", "err", err)
		}
		r.ledger = ledgerOf(events, now)
	}
	r.ledger = r.ledger.next(pages, now)
	return r.report(ctx, now)
}

func (r *reporter) listVolumes(ctx context.Context) (pages []*metapb.ListVolumesResponse, err error) {
	ctx, cancel := context.WithTimeout(ctx, DefaultInterval)
	defer cancel()
	err = apiclient.VolumePages(ctx, r.Cluster, &metapb.ListVolumesRequest{MaxEntries: listingPage, Health: true},
		func(page *metapb.ListVolumesResponse) { pages = append(pages, page) })
	return pages, err
}

// report creates the events that are due, and returns the last failure.
func (r *reporter) report(ctx context.Context, now time.Time) (failure error) {
	due := r.ledger.due(now, r.Interval)
	for _, e := range due[:min(len(due), eventsPerRound)] {
		err := r.tell(ctx, e)
		switch e.unbound = errors.Is(err, block.ErrNotFound); {
		case err == nil:
			e.told, e.toldAt, e.differsAt, e.retryAt = e.found, now, time.Time{}, time.Time{}
		case e.unbound:
			e.told, e.retryAt = finding{}, now.Add(unboundRounds*r.Interval)
		case errors.Is(err, block.ErrUnavailable): // spare a busy API server
			e.retryAt = now.Add(settleRounds * r.Interval)
			return err
		default:
			e.retryAt, failure = now.Add(settleRounds*r.Interval), err
		}
	}
	return failure
}

// tell names an event after the time of its predecessor, so a retry after a lost answer creates no
// second one.
func (r *reporter) tell(ctx context.Context, e *entry) error {
	claim, err := r.claimOf(ctx, e)
	if err != nil {
		return err
	}
	kind := kube.Normal
	if e.found.warning {
		kind = kube.Warning
	}
	return r.API.Tell(ctx, claim, driver.Name, kind, e.found.reason, e.toldAt.Format(time.RFC3339), e.found.text(e.volumeID))
}

// claimOf returns the claim that a volume records, or ErrNotFound if that is deleted or has another
// volume. Until package bindings has recorded the uid, only the PersistentVolume's name can tell.
func (r *reporter) claimOf(ctx context.Context, e *entry) (kube.Reference, error) {
	if e.claim == nil {
		return kube.Reference{}, block.ErrNotFound
	}
	claim, err := r.API.PersistentVolumeClaim(ctx, e.claim.Namespace, e.claim.Name)
	if err == nil && claim.Metadata.UID != e.claimUID && claim.Spec.VolumeName != e.volumeName {
		err = block.ErrNotFound
	}
	return claim.Reference(), err
}

// openLease reads the lease, and reports whether this controller may take or renew it.
func (r *reporter) openLease(ctx context.Context, now time.Time) (bool, error) {
	lease, err := r.API.Lease(ctx, r.Namespace, r.Lease)
	if err != nil && !errors.Is(err, block.ErrNotFound) {
		return false, err
	}
	if lease.Metadata.ResourceVersion != r.lease.Metadata.ResourceVersion {
		r.changedAt = now
	}
	r.lease = lease
	return r.holdsLease() || now.Sub(r.changedAt) >= time.Duration(lease.Spec.Seconds)*time.Second, nil
}

func (r *reporter) holdsLease() bool { return r.lease.Spec.Holder == r.Identity }

// takeLease reports whether this controller was the first to write the lease since openLease.
func (r *reporter) takeLease(ctx context.Context, now time.Time) (bool, error) {
	lease := r.lease
	lease.Metadata.Name, lease.Spec.Holder = r.Lease, r.Identity
	lease.Spec.Seconds = int((leaseRounds * r.Interval).Seconds())
	lease.Spec.RenewTime = now.UTC().Format("2006-01-02T15:04:05.000000Z")
	err := r.API.StoreLease(ctx, r.Namespace, lease)
	if errors.Is(err, block.ErrStale) || errors.Is(err, block.ErrExists) {
		return false, nil
	}
	return err == nil, err
}
