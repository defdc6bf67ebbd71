package fence

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/csi/kube/kubetest"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// storage is a metadata service in memory.
type storage struct {
	metapb.MetadataClient
	mu       sync.Mutex
	attached map[string][]*metapb.Attachment // by node
	refusal  error                           // of Detach
	down     error                           // of ListVolumes
	listed   func()                          // runs once, after a list was read
	revokes  func()                          // runs before each revocation
}

func (s *storage) attach(node string) *metapb.Attachment {
	s.mu.Lock()
	defer s.mu.Unlock()
	a := &metapb.Attachment{Id: block.NewUUID().String(), VolumeId: block.NewUUID().String(), Node: node}
	s.attached[node] = append(s.attached[node], a)
	return a
}

func (s *storage) of(node string) []*metapb.Attachment {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.attached[node])
}

func (s *storage) GetConsumer(context.Context, *metapb.GetConsumerRequest, ...grpc.CallOption) (*metapb.Consumer, error) {
	return &metapb.Consumer{}, nil
}

func (s *storage) GetVolume(context.Context, *metapb.GetVolumeRequest, ...grpc.CallOption) (*metapb.GetVolumeResponse, error) {
	return &metapb.GetVolumeResponse{}, nil
}

func (s *storage) ListVolumes(_ context.Context, in *metapb.ListVolumesRequest, _ ...grpc.CallOption) (*metapb.ListVolumesResponse, error) {
	page := &metapb.ListVolumesResponse{}
	if in.Snapshots {
		return page, nil
	}
	s.mu.Lock()
	for _, list := range s.attached {
		page.Attachments = append(page.Attachments, list...)
	}
	hook, down := s.listed, s.down
	s.listed = nil
	s.mu.Unlock()
	if down != nil {
		return nil, down
	}
	if hook != nil {
		hook()
	}
	return proto.CloneOf(page), nil
}

func (s *storage) Detach(_ context.Context, in *metapb.DetachRequest, _ ...grpc.CallOption) (*metapb.DetachResponse, error) {
	if s.revokes != nil {
		s.revokes()
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for node, list := range s.attached {
		for i := range list {
			if list[i].Id != in.AttachmentId {
				continue
			}
			if s.refusal != nil {
				list[i].Revoking = true
				return nil, metapb.FromStatus(metapb.ToStatus(s.refusal))
			}
			s.attached[node] = slices.Delete(slices.Clone(list), i, i+1)
			return nil, nil
		}
	}
	return nil, nil
}

// cluster is a Kubernetes cluster with a storage service and a clock.
type cluster struct {
	t   *testing.T
	api *kubetest.API
	storage
	now time.Time
}

func newCluster(t *testing.T) *cluster {
	c := &cluster{t: t, api: kubetest.New(t), storage: storage{attached: map[string][]*metapb.Attachment{}}, now: time.Unix(1e9, 0)}
	for _, name := range []string{"n2", "n3"} {
		c.put(name, kube.True)
	}
	return c
}

func (c *cluster) controller() *Fencer {
	return New(Config{
		API: c.api.Client(c.t), Cluster: &c.storage, Grace: 15 * time.Second, Log: slog.New(slog.DiscardHandler), Clock: func() time.Time { return c.now },
	})
}

// put changes a node's reported state, and keeps its taints and annotations.
func (c *cluster) put(name, ready string, attached ...string) {
	n := nodeAs("", false, ready, attached...)
	n.Metadata.Name, n.Metadata.UID = name, "uid of "+name
	if old := c.api.Node(name); old.Metadata.Name != "" {
		n.Metadata.Annotations, n.Spec = old.Metadata.Annotations, old.Spec
	}
	c.api.Put(n)
}

// look has controllers look at the nodes, one after the other.
func (c *cluster) look(all ...*Fencer) {
	c.t.Helper()
	for _, f := range all {
		nodes, err := f.API.Nodes(c.t.Context())
		testkit.Check(c.t, err)
		f.look(c.t.Context(), nodes)
	}
}

// die lets n1 be silent until the first controller marks it.
func (c *cluster) die(all ...*Fencer) {
	c.t.Helper()
	c.put("n1", kube.Unknown, ours)
	c.look(all...)
	c.now = c.now.Add(15 * time.Second)
	c.look(all[0])
}

func (c *cluster) want(annotation string, tainted bool) {
	c.t.Helper()
	n := c.api.Node("n1")
	if n.Metadata.Annotations[Annotation] != annotation || slices.ContainsFunc(n.Spec.Taints, isTaint) != tainted {
		c.t.Errorf("n1: annotations %v, taints %v; events:\n%s", n.Metadata.Annotations, n.Spec.Taints, c.events())
	}
}

func (c *cluster) events() string {
	var out strings.Builder
	for _, e := range c.api.Events() {
		fmt.Fprintf(&out, "%s %s %s: %s\n", e.InvolvedObject.Name, e.Type, e.Reason, e.Message)
	}
	return out.String()
}

// The full fencing lifecycle, with two controllers that both process every node and one that starts
// midway.
func TestFence(t *testing.T) {
	c := newCluster(t)
	mine := kube.Taint{Key: "mine", Effect: "NoSchedule"}
	c.put("n1", kube.True, ours)
	n := c.api.Node("n1")
	n.Spec.Taints = []kube.Taint{mine}
	c.api.Put(n)
	c.attach("n1")
	other := c.attach("n2")
	a, b := c.controller(), c.controller()
	c.die(a, b)
	c.want(revoking, false) // nothing was taken from it before it was marked
	if len(c.of("n1")) != 1 {
		t.Error("its volume was taken from it in the same step")
	}
	c.look(c.controller()) // a new one asks for no new grace time
	c.want(outOfService, true)
	if len(c.of("n1")) != 0 || !slices.Equal(c.of("n2"), []*metapb.Attachment{other}) {
		t.Errorf("attached: %v", c.attached)
	}
	c.look(a, b)
	c.put("n1", kube.True, ours)
	c.look(a, b)
	c.want(outOfService, true)
	c.put("n1", kube.True)
	c.look(a, b)
	c.want("", false)
	if taints := c.api.Node("n1").Spec.Taints; !slices.Equal(taints, []kube.Taint{mine}) {
		t.Errorf("taints left: %v", taints)
	}
	c.look(a, b)
	var reasons []string
	for _, e := range c.api.Events() {
		reasons = append(reasons, e.Reason)
	}
	if want := []string{"Fencing", "Fenced", "FencingWaits", "FenceLifted"}; !slices.Equal(reasons, want) {
		t.Errorf("events:\n%s", c.events())
	}
}

// No taint without proof; then the reason is an event, once.
func TestNoTaintWithoutProof(t *testing.T) {
	c := newCluster(t)
	c.attach("n1")
	c.refusal = fmt.Errorf("%w: node \"s1\" has not confirmed it yet", block.ErrUnavailable)
	f := c.controller()
	c.die(f)
	for range 3 {
		c.look(f)
	}
	c.want(revoking, false)
	if n := strings.Count(c.events(), "s1"); n != 1 {
		t.Errorf("told %d times:\n%s", n, c.events())
	}
	c.refusal = nil
	c.look(f)
	c.want(outOfService, true)
}

// A node that was silent during a storage outage keeps all its attachments.
func TestStorageIsDown(t *testing.T) {
	c := newCluster(t)
	a := c.attach("n1")
	c.down = fmt.Errorf("%w: no leader", block.ErrUnavailable)
	f := c.controller()
	c.die(f)
	c.look(f)
	c.put("n1", kube.True, ours)
	c.down = nil
	c.look(f, f)
	c.want("", false)
	if got := c.of("n1"); !slices.Equal(got, []*metapb.Attachment{a}) {
		t.Errorf("attached are %v", got)
	}
}

// A volume that no server can serve blocks no other volume, and does not keep the node fenced
// forever.
func TestStrandedVolume(t *testing.T) {
	c := newCluster(t)
	a := c.attach("n1")
	c.refusal = metapb.WithDetail(fmt.Errorf("%w: node \"s1\" is down", block.ErrUnavailable), metapb.DetailStranded, "s1")
	f := c.controller()
	c.die(f)
	c.look(f)
	c.want(outOfService, true)
	if !strings.Contains(c.events(), "No server can serve volume "+a.VolumeId) {
		t.Errorf("not said:\n%s", c.events())
	}
	c.put("n1", kube.True)
	c.look(f)
	c.want("", false)
}

// A controller that was stopped between looking and acting ends no attachment that was made after
// the fence.
func TestLateStep(t *testing.T) {
	c := newCluster(t)
	old := c.attach("n1")
	a, b := c.controller(), c.controller()
	c.die(a, b)
	var newer *metapb.Attachment
	c.listed = func() {
		c.look(b, b)
		c.want(outOfService, true)
		c.put("n1", kube.True)
		c.look(b)
		c.want("", false)
		newer = c.attach("n1")
	}
	c.look(a)
	c.want("", false)
	if got := c.of("n1"); !slices.Equal(got, []*metapb.Attachment{newer}) {
		t.Errorf("attached are %v, not %v; %v is of before", got, newer, old)
	}
	if strings.Contains(c.events(), "FencingFails") {
		t.Errorf("events:\n%s", c.events())
	}
}

// Nodes are not considered dead if most are silent at once, or if the controller could not observe
// the silence.
func TestControlPlaneTrouble(t *testing.T) {
	c := newCluster(t)
	f := c.controller()
	c.put("n2", kube.Unknown)
	c.die(f)
	c.want("", false)
	if !strings.Contains(c.events(), "control plane") {
		t.Errorf("events:\n%s", c.events())
	}
	c.put("n2", kube.True)
	c.api.Down(true)
	ctx, cancel := context.WithCancel(t.Context())
	f.Log = slog.New(slog.NewTextHandler(writer(func(p []byte) { cancel() }), nil)) // it says once that it cannot look
	f.Run(ctx)
	c.now = c.now.Add(time.Minute)
	c.api.Down(false)
	c.look(f)
	c.want("", false)
	c.now = c.now.Add(15 * time.Second)
	c.look(f)
	c.want(revoking, false)
	if _, err := f.API.Nodes(ctx); !errors.Is(err, context.Canceled) {
		t.Errorf("after the end: %v", err)
	}
}

type writer func(p []byte)

func (w writer) Write(p []byte) (int, error) { w(p); return len(p), nil }
