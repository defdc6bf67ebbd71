// Package bindings keeps each volume's claim equal to the one that Kubernetes has bound it to. See
// DESIGN.md.
package bindings

import (
	"context"
	"errors"
	"log/slog"
	"maps"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	// gatherTime lets the events of one change, or of a new watch, arrive together.
	gatherTime = 100 * time.Millisecond
	retryDelay = 5 * time.Second
	warningGap = 10 * time.Minute
	// stepLimit bounds the calls for one volume or claim, and a listing.
	stepLimit = 30 * time.Second
	// From listAbove volumes on, a listing is cheaper than reading each.
	listAbove   = 100
	listingPage = 2000
)

// API is the part of kube.Client that the tracker uses.
type API interface {
	WatchVolumes(ctx context.Context, visit func(kube.PersistentVolume)) error
	WatchClaims(ctx context.Context, visit func(kube.PersistentVolumeClaim)) error
	Claim(ctx context.Context, persistentVolume, volumeID string) (kube.Reference, error)
	PersistentVolumeClaim(ctx context.Context, namespace, name string) (kube.PersistentVolumeClaim, error)
	StorageClass(ctx context.Context, name string) (kube.Class, error)
	AttributesClass(ctx context.Context, name string) (kube.Class, error)
	SetVolumeName(ctx context.Context, claim kube.Reference, name string, annotations map[string]string) error
	CreateVolume(ctx context.Context, v kube.PersistentVolume) error
	Tell(ctx context.Context, object kube.Reference, component, kind, reason, occasion, message string) error
}

// Config describes one controller's tracker.
type Config struct {
	API     API
	Cluster metapb.MetadataClient
	NFS     bool // the controller offers ReadWriteMany file systems
	Log     *slog.Logger
}

type tracker struct {
	Config
	work     work
	warnedAt time.Time
}

// Run follows Kubernetes until ctx ends. Several controllers may run it concurrently.
func Run(ctx context.Context, c Config) {
	t := &tracker{Config: c, work: newWork()}
	for ctx.Err() == nil {
		began := time.Now()
		t.warn(ctx, t.follow(ctx))
		// A new watch does not show deleted objects, so one that has lasted is followed without a gap.
		wait.Sleep(ctx, retryDelay-time.Since(began))
	}
}

func (t *tracker) warn(ctx context.Context, err error) {
	if err != nil && ctx.Err() == nil && time.Since(t.warnedAt) >= warningGap {
		t.warnedAt = time.Now()
		t.Log.Warn("cannot record which claims the volumes are bound to; will retry", "err", err)
	}
}

// follow does the work of one pair of watches, until either ends. The tracker acts on no absence,
// so a watch needs no list and no resource version.
func (t *tracker) follow(ctx context.Context) error {
	m := newMirror()
	defer m.moveTo(t.work)
	watching, stop := context.WithCancelCause(ctx)
	var watches sync.WaitGroup
	defer watches.Wait()
	watches.Go(func() { stop(t.API.WatchVolumes(watching, m.putVolume)) })
	watches.Go(func() { stop(t.API.WatchClaims(watching, m.putClaim)) })
	for wait.Sleep(watching, gatherTime) {
		if m.moveTo(t.work) >= listAbove {
			t.warn(ctx, t.skipRecorded(ctx))
		}
		t.warn(ctx, errors.Join(t.provisionAll(ctx), each(ctx, t.work.bound, t.record)))
		pause := warningGap
		if len(t.work.bound)+len(t.work.populated) > 0 {
			pause = retryDelay
		}
		wait.SleepOr(watching, pause, m.changed)
	}
	if err := context.Cause(watching); !errors.Is(err, context.Canceled) {
		return err
	}
	return nil
}

// each calls step for the entries of a map, and removes those that succeed. It stops at an error
// that would also hit the others, and returns the last one.
func each[V binding | kube.Reference](ctx context.Context, todo map[string]V, step func(context.Context, string, V) error) (failure error) {
	for key, value := range todo {
		limited, cancel := context.WithTimeout(ctx, stepLimit)
		err := step(limited, key, value)
		expired := limited.Err() != nil
		if cancel(); err == nil {
			delete(todo, key)
			continue
		}
		if failure = err; expired || errors.Is(err, block.ErrPermission) {
			break
		}
	}
	return failure
}

// skipRecorded drops the work for the volumes that a listing shows to be right.
func (t *tracker) skipRecorded(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, stepLimit)
	defer cancel()
	return apiclient.VolumePages(ctx, t.Cluster, &metapb.ListVolumesRequest{MaxEntries: listingPage}, func(page *metapb.ListVolumesResponse) {
		for _, v := range page.GetVolumes() {
			if b, ok := t.work.bound[v.GetId()]; ok && b.recordedIn(v) {
				delete(t.work.bound, v.GetId())
			}
		}
	})
}

// record corrects the record of one volume.
func (t *tracker) record(ctx context.Context, volumeID string, b binding) error {
	r, err := t.Cluster.GetVolume(ctx, &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: volumeID}, OrDeleted: true})
	v := r.GetVolume()
	if err != nil || b.recordedIn(v) {
		return unlessGone(err)
	}
	if other, err := t.otherBinding(ctx, v, b); err != nil {
		return err
	} else if other != (binding{}) && (b.temporary || !other.temporary) {
		b = other
	}
	if !b.names(v) {
		if now, err := t.API.Claim(ctx, b.persistentVolume, volumeID); err != nil || now.UID != b.claim.UID {
			return unlessGone(err)
		}
	}
	_, err = t.Cluster.RecordClaim(ctx, &metapb.RecordClaimRequest{
		VolumeId: v.GetId(), Version: v.GetVersion(), Claim: &metapb.Claim{Namespace: b.claim.Namespace, Name: b.claim.Name},
		Uid: b.claim.UID, Temporary: b.temporary, Populator: b.populator,
	})
	return unlessGone(err)
}

// otherBinding returns the claim that a volume records if a second PersistentVolume binds it to that,
// as when two namespaces share it.
func (t *tracker) otherBinding(ctx context.Context, v *metapb.Volume, b binding) (binding, error) {
	recorded := v.GetClaim()
	if recorded == nil || recorded.Namespace == b.claim.Namespace && recorded.Name == b.claim.Name {
		return binding{}, nil
	}
	c, err := t.API.PersistentVolumeClaim(ctx, recorded.Namespace, recorded.Name)
	if err != nil || c.Spec.VolumeName == "" {
		return binding{}, unlessGone(err)
	}
	if now, err := t.API.Claim(ctx, c.Spec.VolumeName, v.GetId()); err != nil || now.UID != c.Metadata.UID {
		return binding{}, unlessGone(err)
	}
	return bindingOf(c), nil
}

// unlessGone drops an error that leaves nothing to do. A static PersistentVolume can have any handle.
func unlessGone(err error) error {
	if errors.Is(err, block.ErrNotFound) || errors.Is(err, block.ErrInvalid) {
		return nil
	}
	return err
}

// work is what the watches have left to do.
type work struct {
	bound     map[string]binding        // by volume id
	populated map[string]kube.Reference // unbound claims with a populator, by uid
}

func newWork() work { return work{map[string]binding{}, map[string]kube.Reference{}} }

// mirror joins the events of one pair of watches. It keeps deleted objects, because their last
// state counts, and it lasts only as long as the watches.
type mirror struct {
	changed chan struct{} // signals that there is work

	mu      sync.Mutex
	volumes map[string]reservation // of this driver, by name
	claims  map[string]binding     // by uid
	work    work
}

// reservation is what a PersistentVolume says.
type reservation struct{ volumeID, claimUID string }

func newMirror() *mirror {
	return &mirror{changed: make(chan struct{}, 1), volumes: map[string]reservation{}, claims: map[string]binding{}, work: newWork()}
}

func (m *mirror) putVolume(v kube.PersistentVolume) {
	if v.Spec.CSI.Driver != driver.Name {
		return
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.volumes[v.Metadata.Name] = reservation{v.Spec.CSI.VolumeHandle, v.Spec.ClaimRef.UID}
	m.join(m.claims[v.Spec.ClaimRef.UID])
}

func (m *mirror) putClaim(c kube.PersistentVolumeClaim) {
	b := bindingOf(c)
	m.mu.Lock()
	defer m.mu.Unlock()
	m.claims[b.claim.UID] = b
	m.join(b)
	if needsVolume(c) {
		m.work.populated[b.claim.UID] = b.claim
		m.signal()
	}
}

// join adds work if the claim's PersistentVolume names the claim too.
func (m *mirror) join(b binding) {
	if r, ok := m.volumes[b.persistentVolume]; ok && r.claimUID == b.claim.UID {
		m.work.bound[r.volumeID] = b
		m.signal()
	}
}

func (m *mirror) signal() {
	select {
	case m.changed <- struct{}{}:
	default:
	}
}

// moveTo hands the new work over, and returns how many volumes it concerns. It replaces older work
// for the same volume or claim.
func (m *mirror) moveTo(w work) (volumes int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	maps.Copy(w.bound, m.work.bound)
	maps.Copy(w.populated, m.work.populated)
	volumes, m.work = len(m.work.bound), newWork()
	return volumes
}
