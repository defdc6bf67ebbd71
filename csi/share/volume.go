package share

import (
	"cmp"
	"context"
	"crypto/ed25519"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"sync"
	"time"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/csi/node"
	"github.com/gabion-storage/gabion/csi/share/tunnel"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	// reportAfter is how long I/O may wait for an exporter before that is a problem.
	reportAfter = 3 * time.Second
	// releaseTimeout is how long a node keeps its attachment to unmount the volume cleanly.
	releaseTimeout = 5 * time.Second
	maxProblem     = 600 // bytes
)

// phase is how far a volume's removal from this node has come.
type phase int

const (
	inUse      phase = iota
	unmounting       // it may still need an exporter, and so offers to be one
	gone
)

// volume is a shared volume that is staged on this node, or is being staged or unstaged. Its
// goroutine exports it whenever the metadata service says so.
type volume struct {
	svc    *Service
	id     block.VolumeID
	client client
	relay  *tunnel.Relay
	links  tunnel.Links
	wake   chan struct{} // the state has changed
	stop   func()        // ends the goroutine, and waits for it

	mu       sync.Mutex
	rec      record
	state    *metapb.ShareState // the last answer; nil before the first
	export   *export            // nil unless one runs
	resigned string             // the last attachment that it has finished with
	failure  error              // why its last export did not work; nil once any has
	backOff  backOff
	phase    phase
	stuck    error // why the volume is still not released after releaseTimeout
	exports  int   // that have served
}

// startVolume starts the relay and the goroutine of a volume.
func (s *Service) startVolume(id block.VolumeID, rec record) (v *volume, err error) {
	v = &volume{svc: s, id: id, rec: rec, client: client{point: mountPoint(rec.Staging)}, wake: make(chan struct{}, 1)}
	if v.relay, err = tunnel.Listen(netip.AddrPortFrom(rec.Relay, relayPort), &v.links, v.poke); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan struct{})
	v.stop = func() { cancel(); <-done }
	go func() { defer close(done); v.run(ctx) }()
	return v, nil
}

// close ends the export and the relay in order. A client repeats each call whose reply it has not
// received, and the next NFS server would not know that a mkdir or a rename has taken effect.
func (v *volume) close(timeout time.Duration) {
	v.enter(gone)
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	if calls := v.links.Drain(ctx); calls > 0 {
		v.svc.cfg.Log.Warn("NFS calls did not finish in time; their repetition may fail with EEXIST or ENOENT",
			"volume_id", v.id, "calls", calls, "timeout", timeout)
	}
	v.stop()
	v.relay.Close()
}

// poke makes the kernel's client contact the server, and so reclaim its locks if that is a new one.
func (v *volume) poke() {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.phase == inUse && !v.relay.Abandoned() {
		v.client.query()
		v.svc.reportSoon()
	}
}

// abandon makes all I/O of the mount fail.
func (v *volume) abandon(why string) {
	if !v.relay.Abandoned() {
		v.svc.cfg.Log.Warn("abandoning the mount of a shared volume; its I/O fails", "volume_id", v.id, "cause", why)
		v.relay.Abandon()
	}
}

// enter changes the phase, and returns the previous one.
func (v *volume) enter(next phase) (before phase) {
	v.mu.Lock()
	defer v.mu.Unlock()
	before, v.phase = v.phase, next
	return before
}

func (v *volume) record() record {
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.rec
}

func (v *volume) current() (*metapb.ShareState, *export) {
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.state, v.export
}

func (v *volume) run(ctx context.Context) {
	for state, _ := v.current(); state == nil; state, _ = v.current() {
		if !wait.SleepOr(ctx, time.Hour, v.wake) {
			return
		}
	}
	v.release(ctx) // what an earlier process has left
	for ctx.Err() == nil {
		e := v.begin(ctx)
		if e == nil {
			wait.SleepOr(ctx, time.Hour, v.wake)
			continue
		}
		served := false
		cause := e.run(func() { served = true; v.serving(); v.confirmSecret(e) })
		if ctx.Err() != nil {
			return
		}
		v.svc.cfg.Log.Warn("this node has stopped exporting a volume", "volume_id", v.id, "cause", cause)
		stopped := errors.Is(cause, errStopped)
		if stopped {
			v.cutOffStopped(ctx)
		}
		v.release(ctx)
		v.mu.Lock()
		if v.resigned = e.attachment; !served && !errors.Is(cause, errRevoked) || errors.Is(cause, errUnfit) || stopped {
			v.failure = cause
			v.backOff.fail(cause, time.Now())
		}
		v.mu.Unlock()
		v.svc.reportSoon()
	}
}

// release unmounts and detaches the volume after an export, until that succeeds or ctx ends. If it
// takes long, the node resigns meanwhile: the revocation then fences its device.
func (v *volume) release(ctx context.Context) {
	began := time.Now()
	_ = release(ctx, &v.svc.cfg, v.id, v.record().Staging, func(why error) {
		v.mu.Lock()
		defer v.mu.Unlock()
		if time.Since(began) > releaseTimeout {
			if v.stuck == nil {
				v.svc.cfg.Log.Warn("cannot release a volume after its export; retrying", "volume_id", v.id, "err", why)
			}
			v.stuck = why
		}
	})
	v.mu.Lock()
	defer v.mu.Unlock()
	v.export, v.stuck = nil, nil
}

// resign gives up the attachment of the last answer, and reports whether that is news.
func (v *volume) resign() bool {
	v.mu.Lock()
	defer v.mu.Unlock()
	before := v.resigned
	v.resigned = cmp.Or(attachment(v.state), before)
	return v.resigned != before
}

// attachment returns the attachment under which an answer makes this node the exporter, or "".
func attachment(state *metapb.ShareState) string {
	if state.GetShare() == nil {
		return ""
	}
	return state.GetAttachmentId()
}

// begin returns a new export, or nil if this node is not to start one.
func (v *volume) begin(ctx context.Context) *export {
	v.mu.Lock()
	defer v.mu.Unlock()
	if a := attachment(v.state); a != "" && a != v.resigned {
		v.export = &export{cfg: &v.svc.cfg, starting: &v.svc.starting, id: v.id, rec: v.rec, attachment: a, state: v.state}
		v.export.ctx, v.export.end = context.WithCancelCause(ctx)
	}
	return v.export
}

func (v *volume) serving() {
	v.svc.cfg.Log.Info("this node exports a volume", "volume_id", v.id)
	v.mu.Lock()
	defer v.mu.Unlock()
	v.failure = nil
	v.exports++
}

// apply acts on an answer of the metadata service. It does not block.
func (v *volume) apply(cluster string, state *metapb.ShareState) error {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.rec.Cluster == "" && state.GetClient() != nil && v.phase != gone {
		rec := v.rec
		rec.Cluster, rec.ReadOnly = cluster, state.GetClient().GetReadOnly()
		if err := rec.save(v.svc.cfg.StateDir); err != nil {
			return err
		}
		v.rec = rec
	}
	if v.rec.Cluster != "" && v.rec.Cluster != cluster {
		return fmt.Errorf("%w: volume %s belongs to cluster %s, but cluster %s has answered: check --server", block.ErrPrecondition, v.id, v.rec.Cluster, cluster)
	}
	v.state = state
	if e := v.export; e != nil && e.attachment == attachment(state) {
		e.update(state)
	} else if e != nil {
		e.stop(errRevoked)
	}
	switch exporter := state.GetExporter(); {
	case state.GetClient() == nil:
		v.abandon("it is not published to this node")
	case attachment(state) != "":
		v.relay.Route(state.GetAttachmentId(), func(context.Context) (net.Conn, error) { return v.connect(v.svc.key.Public) })
	case len(exporter.GetKey()) == 0:
		v.relay.Route("", nil)
	default:
		if state.GetCapacity() > 0 || v.relay.Status().Served() {
			v.failure = nil
		}
		v.relay.Route(fmt.Sprintf("%s %s %x", state.GetAttachmentId(), exporter.GetAddress(), exporter.GetKey()), func(ctx context.Context) (net.Conn, error) {
			return v.svc.key.Dial(ctx, exporter.GetAddress(), exporter.GetKey(), v.id.String())
		})
	}
	signal(v.wake)
	return nil
}

func (v *volume) connect(key ed25519.PublicKey) (net.Conn, error) {
	if _, e := v.current(); e != nil {
		return e.connect(key)
	}
	return nil, errNotServing
}

// report returns what the leader needs to know, and whether the volume has settled on an exporter.
func (v *volume) report() (r *metapb.ShareReport, settled bool) {
	status := v.relay.Status()
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.stuck != nil {
		v.resigned = cmp.Or(attachment(v.state), v.resigned)
	}
	r = &metapb.ShareReport{
		VolumeId: v.rec.Volume, ClientId: v.rec.Client, Resigned: v.resigned,
		Candidate: v.phase != gone && v.stuck == nil && !v.relay.Abandoned() && v.backOff.over(time.Now()), Blocked: status.Waiting > reportAfter,
	}
	switch node := v.state.GetExporter().GetNode(); {
	case v.stuck != nil:
		r.Problem = "cannot unmount it after its export: " + v.stuck.Error()
	case v.failure != nil && v.phase != gone:
		r.Problem, r.Blocked = "cannot export it: "+v.failure.Error(), true
	case r.Blocked && v.export != nil && errors.Is(status.Cause, errNotServing):
		r.Problem = "is still attaching, checking or mounting it"
	case r.Blocked && node != "":
		r.Problem = fmt.Sprintf("cannot reach its exporter, node %s: %v", node, cmp.Or(status.Cause, context.DeadlineExceeded))
	case r.Blocked:
		r.Problem = "waits for a node to export it"
	}
	if v.export != nil && v.stuck == nil {
		v.export.report(r)
	}
	r.Problem = text.Truncate(r.Problem, maxProblem)
	return r, v.relay.Abandoned() || v.state.GetCapacity() > 0 && status.Waiting == 0
}

// signal wakes the receiver of a channel with room for one value.
func signal(wake chan<- struct{}) {
	select {
	case wake <- struct{}{}:
	default:
	}
}

const (
	// holdOff is how long a node lets others try after its own export has not worked.
	holdOff = 10 * time.Second
	// maxHoldOff limits that time while the file system keeps failing.
	maxHoldOff = 160 * time.Second
	// stableAfter is how long a file system must work for its earlier failures to be forgotten.
	stableAfter = 10 * time.Minute
)

// backOff decides when a node offers to export a volume again.
type backOff struct {
	until time.Time
	next  time.Duration // the pause after the file system's next failure
}

// fail records why an export has not worked. A file system is checked at once after its first
// stop, and the pauses then double.
func (b *backOff) fail(cause error, now time.Time) {
	corrupt := errors.Is(cause, block.ErrCorrupt) // found by a check, which can itself outlast stableAfter
	if !corrupt && now.Sub(b.until) > stableAfter {
		b.next = 0
	}
	pause := holdOff
	if corrupt || errors.Is(cause, errStopped) {
		if pause = b.next; corrupt {
			pause = max(pause, holdOff)
		}
		b.next = min(max(2*pause, holdOff), maxHoldOff)
	}
	b.until = now.Add(pause)
}

func (b *backOff) over(now time.Time) bool { return !now.Before(b.until) }

// reconnectTimeout is how long a release waits for a device's server. A restarted plugin is still
// reconnecting its devices.
const reconnectTimeout = 2 * time.Second

// release unmounts and detaches a volume that this node may have exported. It retries until ctx
// ends, and calls failed after each attempt. It fails a device that waits for a storage server,
// which would block both the NFS server's end and the unmount.
func release(ctx context.Context, cfg *Config, id block.VolumeID, staging string, failed func(error)) (err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	go func() {
		for worked := time.Now(); wait.Sleep(ctx, checkEvery); {
			if d, err := cfg.Devices.Find(ctx, id); err != nil || d.Condition.State != node.Waiting {
				worked = time.Now()
			} else if time.Since(worked) > reconnectTimeout {
				_ = cfg.Devices.Fail(ctx, id, "its export ended while no server answered") // the unstage reports what matters
			}
		}
	}()
	in := &csispec.NodeUnstageVolumeRequest{VolumeId: id.String(), StagingTargetPath: exportPoint(staging)}
	wait.Until(ctx, checkEvery, func() bool {
		attempt, cancel := context.WithTimeout(ctx, 2*time.Second) // the unstage continues, and the next call joins it
		defer cancel()
		_, err = cfg.Block.NodeUnstageVolume(attempt, in)
		if table, _ := host.Table(); table != nil {
			if _, mounted := table.At(in.StagingTargetPath); !mounted {
				_ = host.Remove(in.StagingTargetPath) // and with it the copies of the mount in other mount namespaces
			}
		}
		if err != nil {
			failed(err)
		}
		return err == nil
	})
	return err
}
