package transfer

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	// reportLag is how long a change may be missing from the disks' reports.
	reportLag = 3 * time.Second
	// freeLasts is how long a loader relies on a report. That is a part of reportLag.
	freeLasts = time.Second
	// renewEvery is the period of a reservation's renewals, and spacePoll that of a wait for space.
	renewEvery = 5 * time.Second
	spacePoll  = 250 * time.Millisecond
	// acceptedTimeout is how long an accepted load waits for space that has been taken since. A
	// snapshot that is in use or not yet measured may soon become reclaimable.
	acceptedTimeout = 20 * time.Second
	// longestWait bounds the wait for discarded content to be freed, so that a job does not stall.
	longestWait = 10 * time.Minute
	// sampleSize is the most data that an estimate reads, unless it would skip more than
	// sparsestSample chunks at a time.
	sampleSize     = 16 << 30
	sparsestSample = 256
)

// estimator fills in an estimate of a load's space.
type estimator func(*backup.Estimate) error

// reservation is the disk space of one load; see "Space" in DESIGN.md. Only spend and the result of
// renewing may be called concurrently.
type reservation struct {
	api       metapb.MetadataClient
	volume    *metapb.Volume
	check     metapb.ReserveSpaceRequest_Check
	timeout   time.Duration // how long a refusal must last
	groupSize int64         // 0: nothing is reserved or limited
	sized     bool          // its size was known in advance
	prepaid   bool          // a preallocation has reserved the space

	// turns orders the writes to each extent group. First writes to different groups run at once, so
	// that the primary allocates those groups in one batch.
	turns [64]sync.Mutex

	mu       sync.Mutex
	left     map[int64]int64 // by extent group
	loose    bool            // left is only an upper bound
	accepted bool
	refusal  error           // it is final, so that parallel writes do not each wait for it
	free     map[int64]int64 // as last reported, by extent group
	freeAt   time.Time
	renewAt  time.Time
	recent   []spending // within reportLag
	spent    int64
	lagging  int64 // the sum of recent
}

type spending struct {
	at    time.Time
	bytes int64
}

// newReservation returns an empty reservation. With an error, it is one that does nothing.
func (c Cluster) newReservation(ctx context.Context, v *metapb.Volume, check metapb.ReserveSpaceRequest_Check) (*reservation, error) {
	out, err := call(ctx, c.API.ReserveSpace, &metapb.ReserveSpaceRequest{VolumeId: v.GetId(), Check: check})
	return &reservation{api: c.API, volume: v, check: check, timeout: reportLag, groupSize: out.GetGroupSize()}, err
}

// reserve gives an attached volume the space for its load. estimate is nil if the size is unknown.
func (d *device) reserve(ctx context.Context, estimate estimator) (err error) {
	v := d.volume
	inPlace := v.GetOverwrite().GetRunning()
	keepsOld := inPlace && !discarding(v) || v.Standby().GetApplied() != nil
	prepaid := v.Preallocated() && !keepsOld
	if prepaid && !inPlace {
		return nil
	}
	d.space, err = d.cluster.newReservation(ctx, v, metapb.ReserveSpaceRequest_CHECK_UNSPECIFIED)
	r := d.space
	if r.prepaid, r.accepted = prepaid, inPlace; discarding(v) { // the disks are freeing the old content
		r.timeout = min(outageTimeout+CloneTime(v.GetSize()), longestWait)
	}
	if err != nil || prepaid || estimate == nil {
		return err
	}
	if err = r.admit(ctx, estimate); errors.Is(err, block.ErrCorrupt) { // the load reports or skips the damage
		r.left, r.loose = nil, false
		return nil
	}
	r.accepted, r.sized = true, true
	return err
}

// admit requests an upper bound from free space alone, and otherwise what a reading of the data finds.
func (r *reservation) admit(ctx context.Context, estimate estimator) error {
	bound := &backup.Estimate{Unit: r.groupSize}
	if err := estimate(bound); err != nil {
		return err
	}
	r.left, r.loose = bound.Bytes, true
	if _, err := r.request(ctx, 0, 0); !errors.Is(err, block.ErrNoSpace) {
		return err
	}
	var most int64
	for _, bytes := range bound.Bytes {
		most += bytes
	}
	return r.admitSample(ctx, estimate, sampleEvery(most))
}

func sampleEvery(bytes int64) int64 { return min(sparsestSample, 1+bytes/sampleSize) }

func (r *reservation) admitSample(ctx context.Context, estimate estimator, every int64) error {
	sample := &backup.Estimate{Unit: r.groupSize, Every: every}
	if err := estimate(sample); err != nil {
		return err
	}
	r.left, r.loose = sample.Bytes, false
	return r.await(ctx, 0, 0)
}

// request reserves what is left, and at least some bytes in one extent group.
func (r *reservation) request(ctx context.Context, group, bytes int64) (*metapb.ReserveSpaceResponse, error) {
	if r.prepaid {
		bytes = 0
	}
	in := &metapb.ReserveSpaceRequest{
		VolumeId: r.volume.GetId(), Check: r.check, FreeOnly: r.loose, Accepted: r.accepted,
		ExtentGroups: []uint32{uint32(group)}, GroupBytes: []int64{max(bytes, r.left[group])},
	}
	for _, other := range slices.Sorted(maps.Keys(r.left)) {
		if other != group && r.left[other] > 0 {
			in.ExtentGroups, in.GroupBytes = append(in.ExtentGroups, uint32(other)), append(in.GroupBytes, r.left[other])
		}
	}
	return call(ctx, r.api.ReserveSpace, in)
}

// await renews the reservation, and returns when an extent group has room for some bytes.
func (r *reservation) await(ctx context.Context, group, bytes int64) error {
	if r.refusal != nil {
		return r.refusal
	}
	if r.accepted {
		r.timeout = max(r.timeout, acceptedTimeout)
	}
	for deadline := time.Now().Add(r.timeout); ; {
		late := time.Now().After(deadline)
		out, err := r.request(ctx, group, bytes)
		switch refused := errors.Is(err, block.ErrNoSpace); {
		case refused && r.loose: // the real need may still fit
			r.left, r.loose, r.accepted = nil, false, false
			continue
		case refused:
		case err != nil:
			return err
		case out.GetFreeing():
			keepAlive(ctx)
			deadline, late = time.Now().Add(r.timeout), false
		case out.Free == nil || bytes == 0:
			return nil
		case r.fits(bytes, out.GetFree()):
			r.free[group] = out.GetFree()
			return nil
		default:
			err = fmt.Errorf("%w: one of its disks is nearly full: free space there, or enlarge the disk", block.ErrNoSpace)
		}
		if late {
			r.refusal = fmt.Errorf("the data for volume %q does not fit: %w", r.volume.GetName(), err)
			return r.refusal
		}
		if !wait.Sleep(ctx, spacePoll) {
			return ctx.Err()
		}
	}
}

// fits reports whether some bytes fit in the space that a disk has reported. Recent writes count
// twice, for other loads and for blocks that clones share.
func (r *reservation) fits(bytes, free int64) bool {
	for len(r.recent) > 0 && time.Since(r.recent[0].at) >= reportLag {
		r.lagging, r.recent = r.lagging-r.recent[0].bytes, r.recent[1:]
	}
	return 2*r.lagging+bytes <= free
}

// spend calls write once the disks have room for the bytes that it takes at an offset.
func (r *reservation) spend(ctx context.Context, offset, bytes int64, write func() error) error {
	if r.groupSize == 0 || bytes == 0 {
		return write()
	}
	group := offset / r.groupSize
	turn := &r.turns[group%int64(len(r.turns))]
	turn.Lock()
	unlock := sync.OnceFunc(turn.Unlock)
	defer unlock()
	placed, err := r.take(ctx, group, bytes)
	if err != nil {
		return err
	}
	if placed { // otherwise this write chooses the disks, which the group's next write must know
		unlock()
	}
	return write()
}

// take waits for room in an extent group and counts the bytes. It reports whether the group has disks.
func (r *reservation) take(ctx context.Context, group, bytes int64) (placed bool, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if time.Since(r.freeAt) >= freeLasts {
		r.free, r.freeAt = map[int64]int64{}, time.Now()
	}
	if !r.fits(bytes, r.free[group]) {
		delete(r.free, group)
		if err := r.await(ctx, group, bytes); err != nil {
			return false, err
		}
	}
	if r.left[group] > 0 {
		r.left[group] -= bytes
	}
	r.recent, r.lagging, r.spent = append(r.recent, spending{time.Now(), bytes}), r.lagging+bytes, r.spent+bytes
	return r.free[group] > 0, nil
}

// renewing returns a ProgressFunc that also renews the reservation.
func (r *reservation) renewing(ctx context.Context, report backup.ProgressFunc) backup.ProgressFunc {
	r.renewAt = time.Now().Add(renewEvery)
	return func(p backup.Progress) error {
		if err := r.renew(ctx, p.Offset); err != nil {
			return err
		}
		return report.Report(p)
	}
}

// renew gives up what was reserved below an offset.
func (r *reservation) renew(ctx context.Context, offset int64) error {
	if r.groupSize == 0 || time.Now().Before(r.renewAt) {
		return nil
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.renewAt = time.Now().Add(renewEvery)
	maps.DeleteFunc(r.left, func(group, _ int64) bool { return group < offset/r.groupSize })
	return r.await(ctx, 0, 0)
}

// barelyBegun reports whether a lack of space counts as a refusal of the load. Its admission may have
// used figures that lacked the last few seconds.
func (r *reservation) barelyBegun() bool { return r.spent < r.groupSize && (r.sized || r.spent == 0) }

// release ends the reservation.
func (r *reservation) release(ctx context.Context) {
	if r.groupSize > 0 {
		ctx, cancel := cleanupContext(ctx)
		defer cancel()
		_, _ = r.api.ReserveSpace(ctx, &metapb.ReserveSpaceRequest{VolumeId: r.volume.GetId()}) // it also expires
	}
}
