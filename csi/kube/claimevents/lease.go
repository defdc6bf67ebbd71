package claimevents

import (
	"context"
	"errors"
	"time"

	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/internal/block"
)

// election chooses the controller that reports.
type election struct {
	*Config
	lease     kube.Lease // as last read
	changedAt time.Time  // when that version was first seen
}

// open reads the lease, and reports whether this controller may take or renew it.
func (e *election) open(ctx context.Context, now time.Time) (bool, error) {
	lease, err := e.API.Lease(ctx, e.Namespace, e.Lease)
	if err != nil && !errors.Is(err, block.ErrNotFound) {
		return false, err
	}
	if lease.Metadata.ResourceVersion != e.lease.Metadata.ResourceVersion {
		e.changedAt = now
	}
	e.lease = lease
	return e.held() || now.Sub(e.changedAt) >= time.Duration(lease.Spec.Seconds)*time.Second, nil
}

func (e *election) held() bool { return e.lease.Spec.Holder == e.Identity }

// take reports whether this controller was the first to write the lease since open.
func (e *election) take(ctx context.Context, now time.Time) (bool, error) {
	lease := e.lease
	lease.Metadata.Name, lease.Spec.Holder = e.Lease, e.Identity
	lease.Spec.Seconds = int((leaseRounds * e.Interval).Seconds())
	lease.Spec.RenewTime = now.UTC().Format("2006-01-02T15:04:05.000000Z")
	err := e.API.StoreLease(ctx, e.Namespace, lease)
	if errors.Is(err, block.ErrStale) || errors.Is(err, block.ErrExists) {
		return false, nil
	}
	return err == nil, err
}
