package daemon

import (
	"errors"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"

	"github.com/gabion-storage/gabion/internal/block"
)

// NewRegistry returns a new registry with the process, runtime and build metrics.
func NewRegistry(v Version) *prometheus.Registry {
	r := prometheus.NewRegistry()
	build := prometheus.NewGauge(prometheus.GaugeOpts{
		Name:        "gabion_build_info",
		Help:        "Always 1; the labels identify the build.",
		ConstLabels: prometheus.Labels{"version": v.Version, "commit": v.Commit, "go": v.Go},
	})
	build.Set(1)
	r.MustRegister(build, collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	return r
}

// latencyBuckets are upper bounds in seconds: from a page-cache hit to a stall.
var latencyBuckets = [...]float64{20e-6, 50e-6, 100e-6, 250e-6, 500e-6, 1e-3, 2.5e-3, 5e-3, 10e-3, 25e-3, 50e-3, 100e-3, 250e-3, 1, 5, 30}

// opCount is the length of an array indexed by block.Op.
const opCount = int(block.OpFlush) + 1

// Traffic counts one volume's requests as clients see them: from the time a request was parsed
// until its reply is about to be sent. It satisfies nbd.Observer; nothing is locked or allocated.
type Traffic struct {
	inFlight atomic.Int64
	dropped  atomic.Int64 // requests whose connection ended first
	ops      [opCount]opTraffic

	// Guarded by the table's mu.
	users int
	uses  uint64   // calls of Use so far
	taken Activity // the counters at the last TakeActivity
}

type opTraffic struct {
	bytes   atomic.Int64
	errors  atomic.Int64
	latency atomic.Int64 // total nanoseconds
	buckets [len(latencyBuckets) + 1]atomic.Int64
	_       [64]byte // keeps the next op off this one's cache line
}

// Started says that n requests are about to be submitted.
func (t *Traffic) Started(n int) { t.inFlight.Add(int64(n)) }

// Finished says that a request is about to be answered, or was dropped.
func (t *Traffic) Finished(op block.Op, bytes int64, latency time.Duration, err error) {
	t.inFlight.Add(-1)
	if int(op) >= opCount {
		return
	}
	o := &t.ops[op]
	if err != nil {
		o.errors.Add(1)
		if errors.Is(err, block.ErrShutdown) {
			t.dropped.Add(1)
		}
	} else {
		o.bytes.Add(bytes)
	}
	o.latency.Add(int64(latency))
	bucket, _ := slices.BinarySearch(latencyBuckets[:], latency.Seconds())
	o.buckets[bucket].Add(1)
}

// TrafficTable has a Traffic for every volume that is in use or recently was,
// and shows them as metrics. Safe for concurrent use.
type TrafficTable struct {
	mu      sync.Mutex
	volumes map[block.VolumeID]*Traffic
}

// trafficLinger is how long counters outlive their last user, so that a scrape sees their final
// values and a reconnect does not reset them.
const trafficLinger = 45 * time.Second

// Use returns a volume's counters for one connection, which calls release when it ends. Counters that
// have had no user for 45 s are dropped.
func (t *TrafficTable) Use(id block.VolumeID) (v *Traffic, release func()) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.volumes == nil {
		t.volumes = map[block.VolumeID]*Traffic{}
	}
	if v = t.volumes[id]; v == nil {
		v = &Traffic{}
		t.volumes[id] = v
	}
	v.users++
	v.uses++
	return v, sync.OnceFunc(func() { t.release(id, v) })
}

func (t *TrafficTable) release(id block.VolumeID, v *Traffic) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if v.users--; v.users > 0 {
		return
	}
	uses := v.uses
	time.AfterFunc(trafficLinger, func() {
		t.mu.Lock()
		defer t.mu.Unlock()
		if t.volumes[id] == v && v.uses == uses {
			delete(t.volumes, id)
		}
	})
}

// Volumes returns the volumes that have counters, in any order.
func (t *TrafficTable) Volumes() []block.VolumeID {
	t.mu.Lock()
	defer t.mu.Unlock()
	return slices.Collect(maps.Keys(t.volumes))
}

// Forget drops the counters of a volume that was deleted.
func (t *TrafficTable) Forget(id block.VolumeID) {
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(t.volumes, id)
}

var (
	bytesDesc    = prometheus.NewDesc("gabion_volume_bytes_total", "Bytes in requests that completed successfully.", []string{"volume_id", "op"}, nil)
	errorsDesc   = prometheus.NewDesc("gabion_volume_errors_total", "Requests that failed, or were dropped when their connection closed.", []string{"volume_id", "op"}, nil)
	latencyDesc  = prometheus.NewDesc("gabion_volume_request_seconds", "Time from parsing a request to its reply; the count is the number of requests.", []string{"volume_id", "op"}, nil)
	inFlightDesc = prometheus.NewDesc("gabion_volume_in_flight", "Requests received and not yet answered.", []string{"volume_id"}, nil)
)

// Describe implements prometheus.Collector.
func (t *TrafficTable) Describe(ch chan<- *prometheus.Desc) {
	for _, d := range []*prometheus.Desc{bytesDesc, errorsDesc, latencyDesc, inFlightDesc} {
		ch <- d
	}
}

// Collect implements prometheus.Collector. An operation that a volume has never seen has no series.
func (t *TrafficTable) Collect(ch chan<- prometheus.Metric) {
	t.mu.Lock()
	volumes := maps.Clone(t.volumes)
	t.mu.Unlock()
	for volume, v := range volumes {
		id := volume.String()
		ch <- prometheus.MustNewConstMetric(inFlightDesc, prometheus.GaugeValue, float64(v.inFlight.Load()), id)
		for op := range v.ops {
			v.ops[op].collect(ch, id, block.Op(op).String())
		}
	}
}

func (o *opTraffic) collect(ch chan<- prometheus.Metric, id, op string) {
	var count int64
	below := make(map[float64]uint64, len(latencyBuckets))
	for i := range o.buckets {
		count += o.buckets[i].Load()
		if i < len(latencyBuckets) {
			below[latencyBuckets[i]] = uint64(count)
		}
	}
	if count == 0 {
		return
	}
	seconds := time.Duration(o.latency.Load()).Seconds()
	ch <- prometheus.MustNewConstHistogram(latencyDesc, uint64(count), seconds, below, id, op)
	ch <- prometheus.MustNewConstMetric(bytesDesc, prometheus.CounterValue, float64(o.bytes.Load()), id, op)
	ch <- prometheus.MustNewConstMetric(errorsDesc, prometheus.CounterValue, float64(o.errors.Load()), id, op)
}

// Activity is a volume's finished requests in some period.
type Activity struct{ Reads, Writes, Flushes Tally }

// Tally sums the requests of one operation.
type Tally struct {
	Requests int64 // including those that failed
	Bytes    int64
	Latency  time.Duration
}

func (a Tally) minus(b Tally) Tally {
	return Tally{a.Requests - b.Requests, a.Bytes - b.Bytes, a.Latency - b.Latency}
}

func (o *opTraffic) tally() Tally {
	t := Tally{Bytes: o.bytes.Load(), Latency: time.Duration(o.latency.Load())}
	for i := range o.buckets {
		t.Requests += o.buckets[i].Load()
	}
	return t
}

// TakeActivity returns the activity since its previous call, without the idle volumes. It leaves
// the metrics unchanged. Each baseline lives and dies with its counters, so no result is negative.
func (t *TrafficTable) TakeActivity() map[block.VolumeID]Activity {
	t.mu.Lock()
	defer t.mu.Unlock()
	active := map[block.VolumeID]Activity{}
	for id, v := range t.volumes {
		now := Activity{v.ops[block.OpRead].tally(), v.ops[block.OpWrite].tally(), v.ops[block.OpFlush].tally()}
		a := Activity{now.Reads.minus(v.taken.Reads), now.Writes.minus(v.taken.Writes), now.Flushes.minus(v.taken.Flushes)}
		if a.Reads.Requests+a.Writes.Requests+a.Flushes.Requests > 0 {
			active[id], v.taken = a, now
		}
	}
	return active
}

// Progress counts a volume's requests by how far they have come.
type Progress struct {
	Waiting  int64 // now
	Answered int64 // so far, also with an error
	Dropped  int64 // so far, because their connection ended
}

// Progress returns the counts of all volumes.
func (t *TrafficTable) Progress() map[block.VolumeID]Progress {
	t.mu.Lock()
	defer t.mu.Unlock()
	all := make(map[block.VolumeID]Progress, len(t.volumes))
	for id, v := range t.volumes {
		var finished int64
		for op := range v.ops {
			finished += v.ops[op].tally().Requests
		}
		dropped := v.dropped.Load() // last, so that no dropped request passes for answered
		all[id] = Progress{Waiting: v.inFlight.Load(), Answered: finished - dropped, Dropped: dropped}
	}
	return all
}
