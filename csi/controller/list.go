package controller

import (
	"context"
	"fmt"
	"strings"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/internal/block"
)

// ListVolumes implements the Controller service.
func (c *Controller) ListVolumes(ctx context.Context, in *csispec.ListVolumesRequest) (*csispec.ListVolumesResponse, error) {
	page, err := c.page(ctx, in.GetMaxEntries(), Query{Token: in.GetStartingToken()})
	if err != nil {
		return nil, err
	}
	out := &csispec.ListVolumesResponse{NextToken: page.Next}
	for _, v := range page.Volumes {
		status := &csispec.ListVolumesResponse_VolumeStatus{PublishedNodeIds: v.Nodes}
		setCondition(status, v)
		out.Entries = append(out.Entries, &csispec.ListVolumesResponse_Entry{Volume: describe(v), Status: status})
	}
	return out, nil
}

func (c *Controller) page(ctx context.Context, limit int32, q Query) (Page, error) {
	if limit < 0 {
		return Page{}, fmt.Errorf("%w: max_entries is %d; it must be positive, or 0 for the default page size", block.ErrInvalid, limit)
	}
	q.Limit = int(limit)
	return c.volumes.ListVolumes(ctx, q)
}

func describe(v Volume) *csispec.Volume {
	return &csispec.Volume{VolumeId: v.ID.String(), CapacityBytes: v.Size, AccessibleTopology: topologyOf(v)}
}

// ControllerGetVolume implements the Controller service.
func (c *Controller) ControllerGetVolume(ctx context.Context, in *csispec.ControllerGetVolumeRequest) (*csispec.ControllerGetVolumeResponse, error) {
	v, err := c.find(ctx, volume, in.GetVolumeId())
	if err != nil {
		return nil, err
	}
	status := &csispec.ControllerGetVolumeResponse_VolumeStatus{PublishedNodeIds: v.Nodes}
	setCondition(status, v)
	return &csispec.ControllerGetVolumeResponse{Volume: describe(v), Status: status}, nil
}

// setCondition reports all of a volume's problems in one message.
func setCondition(status proto.Message, v Volume) {
	var all []string
	for _, t := range v.Trouble {
		all = append(all, t.Message)
	}
	driver.SetCondition(status, len(all) > 0, strings.Join(all, " "))
}

// ControllerGetVolumeHealth implements the Controller service.
func (c *Controller) ControllerGetVolumeHealth(ctx context.Context, in *csispec.ControllerGetVolumeHealthRequest) (*csispec.ControllerGetVolumeHealthResponse, error) {
	v, err := c.find(ctx, volume, in.GetVolumeId())
	if err != nil {
		return nil, err
	}
	return &csispec.ControllerGetVolumeHealthResponse{VolumeHealth: health(v)}, nil
}

// ControllerListVolumeHealth implements the Controller service. It filters a page of volumes down
// to the unhealthy ones, so a page may be short or empty.
func (c *Controller) ControllerListVolumeHealth(ctx context.Context, in *csispec.ControllerListVolumeHealthRequest) (*csispec.ControllerListVolumeHealthResponse, error) {
	out := &csispec.ControllerListVolumeHealthResponse{}
	for token := in.GetStartingToken(); ; token = out.NextToken {
		page, err := c.page(ctx, in.GetMaxEntries(), Query{Token: token})
		if err != nil {
			return nil, err
		}
		for _, v := range page.Volumes {
			if len(v.Trouble) > 0 {
				out.Entries = append(out.Entries, health(v))
			}
		}
		out.NextToken = page.Next
		if page.Next == "" || in.GetMaxEntries() > 0 { // without a limit, read all pages
			return out, nil
		}
	}
}

// health lists a volume's problems with one entry per status and reason, as CSI requires.
func health(v Volume) *csispec.VolumeHealth {
	out := &csispec.VolumeHealth{VolumeId: v.ID.String()}
	seen := map[string]*csispec.VolumeHealth_VolumeHealthEntry{}
	for _, t := range v.Trouble {
		status := csispec.VolumeHealthErrorType_DEGRADED
		if t.Severe {
			status = csispec.VolumeHealthErrorType_INACCESSIBLE
		}
		key := status.String() + t.Reason
		if same := seen[key]; same != nil {
			same.Message += " " + t.Message
			continue
		}
		seen[key] = &csispec.VolumeHealth_VolumeHealthEntry{Status: status, Reason: t.Reason, Message: t.Message}
		out.HealthStatuses = append(out.HealthStatuses, seen[key])
	}
	return out
}

// GetCapacity implements the Controller service. It returns the space left for volumes with these
// parameters, in the topology's rack if it names one.
func (c *Controller) GetCapacity(ctx context.Context, in *csispec.GetCapacityRequest) (*csispec.GetCapacityResponse, error) {
	p, err := parse(in.GetParameters(), nil)
	if err != nil && !c.LenientCapacity {
		return nil, err
	}
	if len(in.GetVolumeCapabilities()) > 0 && c.allSupported(in.GetVolumeCapabilities()) != nil {
		// No volume can have these capabilities.
		return &csispec.GetCapacityResponse{MaximumVolumeSize: wrapperspb.Int64(0)}, nil
	}
	if c.LenientCapacity && p.policy.DiskType != "" {
		ofType, err := c.volumes.Capacity(ctx, Policy{Replicas: 1, DiskType: p.policy.DiskType}, "")
		if err != nil {
			return nil, err
		}
		if ofType.Largest == 0 { // the type may be mistyped, which only CreateVolume can report
			p.policy.DiskType = ""
		}
	}
	segments := in.GetAccessibleTopology().GetSegments()
	rack, named := segments[driver.TopologyRack]
	var capacity Capacity
	// A topology without a rack has no capacity for volumes that are confined to one.
	if named || len(segments) == 0 || p.policy.Access != AccessRack {
		if capacity, err = c.volumes.Capacity(ctx, p.policy, rack); err != nil {
			return nil, err
		}
	}
	return &csispec.GetCapacityResponse{
		AvailableCapacity: capacity.Available,
		MaximumVolumeSize: wrapperspb.Int64(capacity.Largest),
		MinimumVolumeSize: wrapperspb.Int64(minimum(in.GetVolumeCapabilities(), p.fsType)),
	}, nil
}
