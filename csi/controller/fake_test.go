package controller

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"
	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// cluster is a metadata service in memory: the rules of the real one, and a list of the calls it got.
type cluster struct {
	metapb.MetadataClient
	mu          sync.Mutex
	volumes     map[string]*metapb.Volume
	attachments []*metapb.Attachment
	conditions  []*metapb.Condition
	nodes       map[string]string // rack by name
	racks       []string          // with storage
	room        int64
	calls       []string
	failWith    error         // of every call
	cutting     chan struct{} // clones stay pending until it is closed
}

func newCluster() *cluster {
	return &cluster{volumes: map[string]*metapb.Volume{}, nodes: map[string]string{"n1": "r1", "n2": "r2"}, racks: []string{"r1", "r2", "r3"}, room: 1 << 50}
}

func (c *cluster) call(format string, args ...any) (func(), error) {
	c.mu.Lock()
	c.calls = append(c.calls, fmt.Sprintf(format, args...))
	return c.mu.Unlock, c.failWith
}

func (c *cluster) made() string {
	c.mu.Lock()
	defer c.mu.Unlock()
	s := strings.Join(c.calls, " ")
	c.calls = nil
	return s
}

func (c *cluster) lookUp(ref *metapb.VolumeRef) (*metapb.Volume, error) {
	for _, v := range c.volumes {
		if v.Id == ref.Id || v.Name == ref.Name {
			return v, nil
		}
	}
	return nil, fmt.Errorf("%w: there is no volume %v", block.ErrNotFound, ref)
}

func (c *cluster) named(name string) *metapb.Volume {
	v, _ := c.lookUp(&metapb.VolumeRef{Name: name})
	return v
}

func (c *cluster) store(v *metapb.Volume) *metapb.Volume {
	v.Id, v.WantedSize = block.NewUUID().String(), v.Size
	c.volumes[v.Id] = v
	return proto.CloneOf(v)
}

func (c *cluster) CreateVolume(_ context.Context, in *metapb.CreateVolumeRequest, _ ...grpc.CallOption) (*metapb.Volume, error) {
	done, err := c.call("create:%s:%d", in.Name, in.Size)
	defer done()
	if err != nil {
		return nil, err
	}
	policy := in.Policy.WithDefaults(&metapb.InitCluster{DefaultReplicas: 1})
	if v := c.named(in.Name); v != nil {
		if v.Source != nil || v.Size != in.Size || !proto.Equal(v.Policy, policy) || v.Rack != "" && len(in.Racks) > 0 && !slices.Contains(in.Racks, v.Rack) {
			return nil, fmt.Errorf("%w: volume %s is there with size %d, %v", block.ErrExists, in.Name, v.Size, v.Policy)
		}
		return proto.CloneOf(v), nil
	}
	v := &metapb.Volume{Name: in.Name, Size: in.Size, Policy: policy}
	if policy.Access == metapb.Policy_SAME_RACK {
		at := slices.IndexFunc(in.Racks, func(r string) bool { return slices.Contains(c.racks, r) })
		if at < 0 && len(in.Racks) > 0 {
			return nil, fmt.Errorf("%w: no rack of %v has disks", block.ErrNoSpace, in.Racks)
		}
		v.Rack = append(in.Racks, c.racks...)[max(at, 0)]
	}
	if in.Size > c.room {
		return nil, fmt.Errorf("%w: %d bytes are left", block.ErrNoSpace, c.room)
	}
	return c.store(v), nil
}

func (c *cluster) CutVolume(ctx context.Context, in *metapb.CutVolumeRequest, _ ...grpc.CallOption) (*metapb.Volume, error) {
	v, err := c.recordClone(in)
	if err != nil || !v.Source.Pending {
		return v, err
	}
	if c.cutting != nil {
		select {
		case <-c.cutting:
		case <-ctx.Done():
			return nil, fmt.Errorf("%w: the replicas of %s are not whole yet", ctx.Err(), v.Name)
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if v, err = c.lookUp(byID(v.Id)); err == nil && v.Source.Pending {
		v.Source.Pending, v.Source.TakenAt = false, time.Now().UnixNano()
	}
	return proto.CloneOf(v), err
}

// recordClone makes a pending clone or snapshot. It looks the source up only if no volume has the
// name.
func (c *cluster) recordClone(in *metapb.CutVolumeRequest) (*metapb.Volume, error) {
	wanted := in.Volume
	done, err := c.call("create:%s:%d", wanted.Name, wanted.Size)
	defer done()
	if err != nil {
		return nil, err
	}
	if v := c.named(wanted.Name); v != nil {
		if v.GetSource().GetVolumeId() != in.Source.Id || v.Snapshot != in.Snapshot || !in.Snapshot && v.Size != wanted.Size {
			return nil, fmt.Errorf("%w: %s is there with size %d, made of %v", block.ErrExists, v.Name, v.Size, v.Source)
		}
		return proto.CloneOf(v), nil
	}
	from, err := c.lookUp(in.Source)
	if err != nil {
		return nil, err
	}
	v := &metapb.Volume{
		Name: wanted.Name, Size: cmp.Or(wanted.Size, from.Size), Policy: from.Policy, Rack: from.Rack,
		Snapshot: in.Snapshot, Source: &metapb.Source{VolumeId: from.Id, Pending: true},
	}
	if in.AsNew {
		v.Policy = &metapb.Policy{BlockSize: from.Policy.BlockSize, FsType: from.Policy.FsType}
		proto.Merge(v.Policy, wanted.Policy)
		v.Rack = append(wanted.Racks, c.racks...)[0]
	}
	return c.store(v), nil
}

func (c *cluster) RebindVolume(context.Context, *metapb.RebindVolumeRequest, ...grpc.CallOption) (*metapb.Volume, error) {
	done, err := c.call("rebind")
	defer done()
	return nil, cmp.Or(err, block.ErrNotFound)
}

func (c *cluster) attachmentsOf(id string) []*metapb.Attachment {
	return slices.DeleteFunc(slices.Clone(c.attachments), func(a *metapb.Attachment) bool { return a.VolumeId != id })
}

func (c *cluster) GetVolume(_ context.Context, in *metapb.GetVolumeRequest, _ ...grpc.CallOption) (*metapb.GetVolumeResponse, error) {
	done, err := c.call("get")
	defer done()
	v, missing := c.lookUp(in.Volume)
	if err = cmp.Or(err, missing); err != nil {
		return nil, err
	}
	conditions := slices.DeleteFunc(slices.Clone(c.conditions), func(x *metapb.Condition) bool { return x.VolumeId != v.Id })
	return &metapb.GetVolumeResponse{Volume: proto.CloneOf(v), Attachments: c.attachmentsOf(v.Id), Conditions: conditions}, nil
}

func (c *cluster) GetStatus(context.Context, *metapb.GetStatusRequest, ...grpc.CallOption) (*metapb.GetStatusResponse, error) {
	done, err := c.call("status")
	defer done()
	return &metapb.GetStatusResponse{Conditions: c.conditions}, err
}

func (c *cluster) ListVolumes(_ context.Context, in *metapb.ListVolumesRequest, _ ...grpc.CallOption) (*metapb.ListVolumesResponse, error) {
	limit, token := int(in.MaxEntries), in.StartingToken
	done, err := c.call("list:%d:%s", limit, token)
	defer done()
	if err != nil {
		return nil, err
	}
	if token != "" && !strings.HasPrefix(token, "after ") {
		return nil, fmt.Errorf("%w: %q", metapb.ErrPageToken, token)
	}
	page := &metapb.ListVolumesResponse{}
	for _, v := range slices.SortedFunc(maps.Values(c.volumes), func(a, b *metapb.Volume) int { return cmp.Compare(a.Name, b.Name) }) {
		if "after "+v.Name <= token || v.Snapshot != in.Snapshots || in.SourceId != "" && v.GetSource().GetVolumeId() != in.SourceId {
			continue
		}
		if len(page.Volumes) == cmp.Or(limit, 100) {
			page.NextToken = "after " + page.Volumes[len(page.Volumes)-1].Name
			break
		}
		page.Volumes, page.Attachments = append(page.Volumes, proto.CloneOf(v)), append(page.Attachments, c.attachmentsOf(v.Id)...)
	}
	return page, nil
}

func (c *cluster) ResizeVolume(_ context.Context, in *metapb.ResizeVolumeRequest, _ ...grpc.CallOption) (*metapb.Volume, error) {
	done, err := c.call("resize:%d", in.Size)
	defer done()
	v, missing := c.lookUp(in.Volume)
	if err = cmp.Or(err, missing); err != nil {
		return nil, err
	}
	if in.Size < v.Size {
		return nil, fmt.Errorf("%w: volumes do not shrink", block.ErrInvalid)
	}
	v.Size, v.WantedSize = in.Size, in.Size
	return proto.CloneOf(v), nil
}

func (c *cluster) DeleteVolume(_ context.Context, in *metapb.DeleteVolumeRequest, _ ...grpc.CallOption) (*metapb.DeleteVolumeResponse, error) {
	done, err := c.call("delete")
	defer done()
	if attached := c.attachmentsOf(in.Volume.Id); len(attached) > 0 {
		return nil, fmt.Errorf("%w: it is attached to %s", block.ErrInUse, attached[0].Node)
	}
	for _, v := range c.volumes {
		if v.GetSource().GetPending() && v.Source.VolumeId == in.Volume.Id {
			return nil, fmt.Errorf("%w: %s is being made of it", block.ErrInUse, v.Name)
		}
	}
	delete(c.volumes, in.Volume.Id)
	return nil, err
}

func (c *cluster) Attach(_ context.Context, in *metapb.AttachRequest, _ ...grpc.CallOption) (*metapb.AttachResponse, error) {
	done, err := c.call("attach:%s:%v", in.Node, in.ReadOnly)
	defer done()
	_, missing := c.lookUp(in.Volume)
	if err = cmp.Or(err, missing); err != nil {
		return nil, err
	}
	for _, has := range c.attachmentsOf(in.Volume.Id) {
		switch {
		case has.Node == in.Node && has.ReadOnly != in.ReadOnly:
			return nil, fmt.Errorf("%w: node %s has it with read-only %v", block.ErrExists, has.Node, has.ReadOnly)
		case has.Node == in.Node:
			return &metapb.AttachResponse{Attachment: has}, nil
		case has.Shared && in.Shared && (has.ReadOnly || in.ReadOnly || !has.SoleWriter && !in.SoleWriter):
		case !has.ReadOnly || !in.ReadOnly || has.Alone || in.Alone:
			return nil, fmt.Errorf("%w: it is attached to %s", block.ErrInUse, has.Node)
		}
	}
	a := &metapb.Attachment{
		Id: block.NewUUID().String(), VolumeId: in.Volume.Id, Node: in.Node, ReadOnly: in.ReadOnly, Alone: in.Alone, Shared: in.Shared, SoleWriter: in.SoleWriter,
	}
	c.attachments = append(c.attachments, a)
	return &metapb.AttachResponse{Attachment: a}, nil
}

func (c *cluster) Detach(_ context.Context, in *metapb.DetachRequest, _ ...grpc.CallOption) (*metapb.DetachResponse, error) {
	done, err := c.call("detach:%s", in.Node)
	defer done()
	c.attachments = slices.DeleteFunc(c.attachments, func(a *metapb.Attachment) bool {
		return a.VolumeId == in.Volume.Id && (in.Node == "" || a.Node == in.Node)
	})
	return nil, err
}

func (c *cluster) GetConsumer(_ context.Context, in *metapb.GetConsumerRequest, _ ...grpc.CallOption) (*metapb.Consumer, error) {
	done, err := c.call("consumer:%s", in.Name)
	defer done()
	if _, ok := c.nodes[in.Name]; !ok && err == nil {
		err = fmt.Errorf("%w: node %q never registered", block.ErrNotFound, in.Name)
	}
	return nil, err
}

// absentType is a disk type that the cluster lacks.
const absentType = "tape"

func (c *cluster) GetCapacity(_ context.Context, in *metapb.GetCapacityRequest, _ ...grpc.CallOption) (*metapb.GetCapacityResponse, error) {
	done, err := c.call("capacity:%d:%s:%s", in.Replicas, in.Policy.Text("access"), in.Rack)
	defer done()
	if in.Policy.DiskType == absentType {
		return &metapb.GetCapacityResponse{}, err
	}
	return &metapb.GetCapacityResponse{Available: c.room, MaximumVolumeSize: min(c.room, block.MaxVolumeSize)}, err
}

// Request builders.

const writer = csispec.VolumeCapability_AccessMode_SINGLE_NODE_WRITER

func mounted(fs string, m csispec.VolumeCapability_AccessMode_Mode) *csispec.VolumeCapability {
	return &csispec.VolumeCapability{
		AccessType: &csispec.VolumeCapability_Mount{Mount: &csispec.VolumeCapability_MountVolume{FsType: fs}},
		AccessMode: &csispec.VolumeCapability_AccessMode{Mode: m},
	}
}

func raw(m csispec.VolumeCapability_AccessMode_Mode) *csispec.VolumeCapability {
	return &csispec.VolumeCapability{
		AccessType: &csispec.VolumeCapability_Block{Block: &csispec.VolumeCapability_BlockVolume{}},
		AccessMode: &csispec.VolumeCapability_AccessMode{Mode: m},
	}
}

func caps(list ...*csispec.VolumeCapability) []*csispec.VolumeCapability { return list }

// create makes a volume of the size, 0 being none.
func create(t *testing.T, c *Controller, name string, required int64) *csispec.Volume {
	t.Helper()
	r, err := c.CreateVolume(t.Context(), &csispec.CreateVolumeRequest{
		Name: name, CapacityRange: &csispec.CapacityRange{RequiredBytes: required}, VolumeCapabilities: caps(raw(writer)),
	})
	testkit.Check(t, err)
	return r.GetVolume()
}
