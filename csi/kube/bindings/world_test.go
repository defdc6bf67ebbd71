package bindings

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// world is Kubernetes without its controllers, and Gabion's real state machine. All claims are in
// the namespace shop.
type world struct {
	metapb.MetadataClient
	t *testing.T

	mu      sync.Mutex
	state   *metadata.State
	volumes store[kube.PersistentVolume]
	claims  store[kube.PersistentVolumeClaim]
	class   kube.Class
	events  []string
	calls   map[string]int
	failing map[string]error // by call
}

// store has the objects of one kind, and their watches.
type store[T kube.PersistentVolume | kube.PersistentVolumeClaim] struct {
	objects map[string]T
	watches []chan T
}

func (s *store[T]) put(name string, object T) {
	s.objects[name] = object
	for _, events := range s.watches {
		events <- object
	}
}

func (s *store[T]) watch(ctx context.Context, mu *sync.Mutex, visit func(T)) error {
	events := make(chan T, 1<<14)
	mu.Lock()
	for _, object := range s.objects {
		events <- object
	}
	s.watches = append(s.watches, events)
	mu.Unlock()
	for end := time.After(10 * time.Minute); ; {
		select {
		case object := <-events:
			visit(object)
		case <-end:
			return nil
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// inWorld runs a test beside controllers, on a fake clock.
func inWorld(t *testing.T, controllers int, test func(*world)) {
	synctest.Test(t, func(t *testing.T) {
		w := &world{t: t, state: metadata.New(), calls: map[string]int{}, failing: map[string]error{}, class: kube.Class{Provisioner: driver.Name}}
		w.volumes.objects, w.claims.objects = map[string]kube.PersistentVolume{}, map[string]kube.PersistentVolumeClaim{}
		w.must(&metapb.Command{Kind: &metapb.Command_InitCluster{InitCluster: &metapb.InitCluster{
			ClusterId: block.NewUUID().String(), ExtentSize: 64 << 20, DefaultReplicas: 1,
		}}})
		w.must(&metapb.Command{Kind: &metapb.Command_PutNode{PutNode: &metapb.PutNode{
			Node:  &metapb.Node{Name: "n1", Rack: "r1", Process: block.NewUUID().String(), FeatureLevel: metadata.Level},
			Disks: []*metapb.Disk{{Id: block.NewUUID().String(), Capacity: 1 << 50, Available: 1 << 50, State: metapb.Disk_ONLINE}},
		}}})
		for range controllers {
			go Run(t.Context(), Config{API: api{w}, Cluster: w, Log: slog.New(slog.DiscardHandler)})
		}
		w.mu.Lock()
		defer w.mu.Unlock()
		test(w)
	})
}

// pass lets the controllers run.
func (w *world) pass(d time.Duration) {
	w.mu.Unlock()
	time.Sleep(d)
	synctest.Wait()
	w.mu.Lock()
}

// call counts a call, and runs it unless it is meant to fail.
func (w *world) call(name string, run func() error) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.calls[name]++; w.failing[name] != nil {
		return w.failing[name]
	}
	return run()
}

func (w *world) apply(c *metapb.Command) (*metapb.Volume, error) {
	c.Level = metadata.Level
	r := w.state.Apply(w.state.View().Index()+1, c)
	v, _ := r.Value.(*metapb.Volume)
	return v, r.Err
}

func (w *world) must(c *metapb.Command) *metapb.Volume {
	w.t.Helper()
	v, err := w.apply(c)
	testkit.Check(w.t, err)
	return v
}

func undo(c *metapb.UndoCommand) *metapb.Command {
	return &metapb.Command{Kind: &metapb.Command_Undo{Undo: c}}
}

// claim stores a pending claim. Its uid is its name with a number.
func (w *world) claim(name, manifest string) (c kube.PersistentVolumeClaim) {
	testkit.Check(w.t, json.Unmarshal([]byte(`{"status": {"phase": "Pending"}, "spec": {"storageClassName": "gabion",
		"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}}`), &c))
	testkit.Check(w.t, json.Unmarshal([]byte(cmp.Or(manifest, "{}")), &c))
	w.calls[name]++
	c.Metadata.Namespace, c.Metadata.Name, c.Metadata.UID = "shop", name, fmt.Sprint(name, w.calls[name])
	w.claims.put(name, c)
	return c
}

// provision gives a claim a new volume, and returns its id. The PersistentVolume has that name.
func (w *world) provision(c kube.PersistentVolumeClaim) string {
	id := block.NewUUID().String()
	w.must(&metapb.Command{Kind: &metapb.Command_CreateVolume{CreateVolume: &metapb.CreateVolume{
		Id: id, Name: id, Size: 1 << 30, Claim: &metapb.Claim{Namespace: "shop", Name: c.Metadata.Name},
		Policy: &metapb.Policy{Replicas: 1, Spread: metapb.Policy_NODE, Access: metapb.Policy_CLUSTER, Durability: metapb.Policy_FLUSH, OnFull: metapb.Policy_WAIT, BlockSize: 4096},
	}}})
	w.bind(id, c)
	return id
}

func (w *world) bind(id string, c kube.PersistentVolumeClaim) {
	var v kube.PersistentVolume
	v.Metadata.Name, v.Spec.CSI.Driver, v.Spec.CSI.VolumeHandle, v.Spec.ClaimRef = id, driver.Name, id, c.Reference()
	w.volumes.put(id, v)
	c.Spec.VolumeName, c.Status.Phase = id, "Bound"
	w.claims.put(c.Metadata.Name, c)
}

// delete removes a claim with its PersistentVolume, and keeps the volume as a deleted one.
func (w *world) delete(claim, id string) {
	delete(w.claims.objects, claim)
	delete(w.volumes.objects, id)
	w.must(&metapb.Command{Kind: &metapb.Command_DeleteVolume{DeleteVolume: &metapb.DeleteVolume{Id: id, PurgeAt: 1}}})
}

func (w *world) undelete(id string) {
	w.must(undo(&metapb.UndoCommand{Kind: &metapb.UndoCommand_Undelete{Undelete: &metapb.UndeleteVolumeRequest{VolumeId: id}}}))
}

func (w *world) volume(id string) *metapb.Volume {
	parsed, _ := block.ParseUUID(id)
	return w.state.View().Volume(block.VolumeID{UUID: parsed})
}

func (w *world) GetVolume(_ context.Context, in *metapb.GetVolumeRequest, _ ...grpc.CallOption) (r *metapb.GetVolumeResponse, err error) {
	err = w.call("GetVolume", func() error {
		r = &metapb.GetVolumeResponse{Volume: w.volume(in.Volume.Id)}
		if r.Volume == nil || r.Volume.Deletion != nil && !in.OrDeleted {
			return block.ErrNotFound
		}
		return nil
	})
	return r, err
}

func (w *world) ListVolumes(context.Context, *metapb.ListVolumesRequest, ...grpc.CallOption) (r *metapb.ListVolumesResponse, err error) {
	err = w.call("ListVolumes", func() error {
		r = &metapb.ListVolumesResponse{Volumes: w.state.View().Select(metadata.Position{}, 0, func(v *metapb.Volume) bool { return v.Deletion == nil })}
		return nil
	})
	return r, err
}

func (w *world) propose(name string, c *metapb.UndoCommand) (v *metapb.Volume, err error) {
	err = w.call(name, func() error { v, err = w.apply(undo(c)); return err })
	return v, err
}

func (w *world) RecordClaim(_ context.Context, in *metapb.RecordClaimRequest, _ ...grpc.CallOption) (*metapb.Volume, error) {
	return w.propose("RecordClaim", &metapb.UndoCommand{Kind: &metapb.UndoCommand_RecordClaim{RecordClaim: in}})
}

func (w *world) RebindVolume(_ context.Context, in *metapb.RebindVolumeRequest, _ ...grpc.CallOption) (*metapb.Volume, error) {
	return w.propose("RebindVolume", &metapb.UndoCommand{Kind: &metapb.UndoCommand_Rebind{Rebind: in}})
}

// api is Kubernetes' half, whose CreateVolume is not that of the metadata API.
type api struct{ *world }

func (a api) WatchVolumes(ctx context.Context, visit func(kube.PersistentVolume)) error {
	return a.volumes.watch(ctx, &a.mu, visit)
}

func (a api) WatchClaims(ctx context.Context, visit func(kube.PersistentVolumeClaim)) error {
	return a.claims.watch(ctx, &a.mu, visit)
}

func found(ok bool) error {
	if !ok {
		return block.ErrNotFound
	}
	return nil
}

func (a api) Claim(_ context.Context, name, _ string) (claim kube.Reference, err error) {
	err = a.call("Claim", func() error { claim = a.volumes.objects[name].Spec.ClaimRef; return found(claim.UID != "") })
	return claim, err
}

func (a api) PersistentVolumeClaim(_ context.Context, _, name string) (c kube.PersistentVolumeClaim, err error) {
	err = a.call("PersistentVolumeClaim", func() error { c = a.claims.objects[name]; return found(c.Metadata.UID != "") })
	return c, err
}

func (a api) StorageClass(context.Context, string) (c kube.Class, err error) {
	err = a.call("StorageClass", func() error { c = a.class; return nil })
	return c, err
}

func (a api) AttributesClass(context.Context, string) (kube.Class, error) { return kube.Class{}, nil }

func (a api) SetVolumeName(_ context.Context, claim kube.Reference, name string, annotations map[string]string) error {
	return a.call("SetVolumeName", func() error {
		c := a.claims.objects[claim.Name]
		if c.Spec.VolumeName == "" {
			c.Spec.VolumeName, c.Metadata.Annotations = name, annotations
			a.claims.put(claim.Name, c)
		}
		return nil
	})
}

func (a api) CreateVolume(_ context.Context, v kube.PersistentVolume) error {
	return a.call("CreateVolume", func() error {
		if _, exists := a.volumes.objects[v.Metadata.Name]; exists {
			return block.ErrExists
		}
		a.volumes.put(v.Metadata.Name, v)
		return nil
	})
}

func (a api) Tell(_ context.Context, _ kube.Reference, _, _, _, _, message string) error {
	return a.call("Tell", func() error { a.events = append(a.events, message); return nil })
}
