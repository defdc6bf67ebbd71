package claimevents

import (
	"context"
	"errors"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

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
