package controller

import (
	"context"
	"errors"
	"fmt"
	"strings"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// ListVolumes implements the Controller service.
func (c *Controller) ListVolumes(ctx context.Context, in *csispec.ListVolumesRequest) (*csispec.ListVolumesResponse, error) {
	page, conditions, err := c.pageWithConditions(ctx, in.GetMaxEntries(), in.GetStartingToken())
	if err != nil {
		return nil, err
	}
	out := &csispec.ListVolumesResponse{NextToken: page.GetNextToken()}
	for _, v := range page.GetVolumes() {
		status := &csispec.ListVolumesResponse_VolumeStatus{PublishedNodeIds: nodesOf(v, page.GetAttachments())}
		setCondition(status, conditions[v.GetId()])
		out.Entries = append(out.Entries, &csispec.ListVolumesResponse_Entry{Volume: describe(v), Status: status})
	}
	return out, nil
}

// page returns one page of a listing, or ErrStale if the metadata service did not issue its token.
func (c *Controller) page(ctx context.Context, in *metapb.ListVolumesRequest) (*metapb.ListVolumesResponse, error) {
	if in.MaxEntries < 0 {
		return nil, fmt.Errorf("%w: max_entries is %d; it must be positive, or 0 for the default page size", block.ErrInvalid, in.MaxEntries)
	}
	page, err := c.api.ListVolumes(ctx, in)
	if errors.Is(err, metapb.ErrPageToken) {
		err = fmt.Errorf("%w: %w", block.ErrStale, err)
	}
	return page, err
}

// pageWithConditions returns a page of volumes, and their conditions by volume id.
func (c *Controller) pageWithConditions(ctx context.Context, limit int32, token string) (*metapb.ListVolumesResponse, map[string][]*metapb.Condition, error) {
	page, err := c.page(ctx, &metapb.ListVolumesRequest{MaxEntries: limit, StartingToken: token})
	if err != nil {
		return nil, nil, err
	}
	status, err := c.api.GetStatus(ctx, &metapb.GetStatusRequest{})
	if err != nil {
		return nil, nil, err
	}
	conditions := map[string][]*metapb.Condition{}
	for _, condition := range status.GetConditions() {
		id := condition.GetVolumeId()
		conditions[id] = append(conditions[id], condition)
	}
	for _, v := range page.GetVolumes() { // the status names only some of the degraded volumes
		if have, want := v.GetPolicy().GetReplicas(), v.Wanted().GetReplicas(); have < want && conditions[v.GetId()] == nil {
			conditions[v.GetId()] = []*metapb.Condition{{
				Problem: fmt.Sprintf("It is degraded: it has %d of %d replicas.", have, want), Remedy: "`gabion rebalance` shows the progress of the others.",
			}}
		}
	}
	return page, conditions, nil
}

func describe(v *metapb.Volume) *csispec.Volume {
	return &csispec.Volume{VolumeId: v.GetId(), CapacityBytes: sizeOf(v), AccessibleTopology: topologyOf(v)}
}

// ControllerGetVolume implements the Controller service.
func (c *Controller) ControllerGetVolume(ctx context.Context, in *csispec.ControllerGetVolumeRequest) (*csispec.ControllerGetVolumeResponse, error) {
	r, err := c.get(ctx, volume, in.GetVolumeId())
	if err != nil {
		return nil, err
	}
	status := &csispec.ControllerGetVolumeResponse_VolumeStatus{PublishedNodeIds: nodesOf(r.GetVolume(), r.GetAttachments())}
	setCondition(status, r.GetConditions())
	return &csispec.ControllerGetVolumeResponse{Volume: describe(r.GetVolume()), Status: status}, nil
}

// setCondition reports all of a volume's problems in one message.
func setCondition(status proto.Message, conditions []*metapb.Condition) {
	var all []string
	for _, condition := range conditions {
		all = append(all, healthEntry(condition).Message)
	}
	driver.SetCondition(status, len(all) > 0, strings.Join(all, " "))
}

// ControllerGetVolumeHealth implements the Controller service.
func (c *Controller) ControllerGetVolumeHealth(ctx context.Context, in *csispec.ControllerGetVolumeHealthRequest) (*csispec.ControllerGetVolumeHealthResponse, error) {
	r, err := c.get(ctx, volume, in.GetVolumeId())
	if err != nil {
		return nil, err
	}
	return &csispec.ControllerGetVolumeHealthResponse{VolumeHealth: health(r.GetVolume(), r.GetConditions())}, nil
}

// ControllerListVolumeHealth implements the Controller service. It filters a page of volumes down
// to the unhealthy ones, so a page may be short or empty.
func (c *Controller) ControllerListVolumeHealth(ctx context.Context, in *csispec.ControllerListVolumeHealthRequest) (*csispec.ControllerListVolumeHealthResponse, error) {
	out := &csispec.ControllerListVolumeHealthResponse{}
	for token := in.GetStartingToken(); ; token = out.NextToken {
		page, conditions, err := c.pageWithConditions(ctx, in.GetMaxEntries(), token)
		if err != nil {
			return nil, err
		}
		for _, v := range page.GetVolumes() {
			if own := conditions[v.GetId()]; len(own) > 0 {
				out.Entries = append(out.Entries, health(v, own))
			}
		}
		out.NextToken = page.GetNextToken()
		if out.NextToken == "" || in.GetMaxEntries() > 0 { // without a limit, read all pages
			return out, nil
		}
	}
}

// health lists a volume's problems with one entry per status and reason, as CSI requires.
func health(v *metapb.Volume, conditions []*metapb.Condition) *csispec.VolumeHealth {
	out := &csispec.VolumeHealth{VolumeId: v.GetId()}
	byReason := map[string]*csispec.VolumeHealth_VolumeHealthEntry{} // each reason has one status
	for _, condition := range conditions {
		entry := healthEntry(condition)
		if same := byReason[entry.Reason]; same != nil {
			same.Message += " " + entry.Message
			continue
		}
		byReason[entry.Reason] = entry
		out.HealthStatuses = append(out.HealthStatuses, entry)
	}
	return out
}

func healthEntry(c *metapb.Condition) *csispec.VolumeHealth_VolumeHealthEntry {
	entry := &csispec.VolumeHealth_VolumeHealthEntry{Status: csispec.VolumeHealthErrorType_DEGRADED, Reason: "Impaired", Message: c.GetProblem() + " " + c.GetRemedy()}
	switch {
	case c.GetDamage(): // the rest of the volume is served
		entry.Reason = "DataDamaged"
	case c.GetSeverity() == metapb.Condition_ERROR:
		entry.Status, entry.Reason = csispec.VolumeHealthErrorType_INACCESSIBLE, "NotServed"
	}
	return entry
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
		ofType, err := c.capacity(ctx, &metapb.Policy{Replicas: 1, DiskType: p.policy.DiskType}, "")
		if err != nil {
			return nil, err
		}
		if ofType.GetMaximumVolumeSize() == 0 { // the type may be mistyped, which only CreateVolume can report
			p.policy.DiskType = ""
		}
	}
	segments := in.GetAccessibleTopology().GetSegments()
	rack, named := segments[driver.TopologyRack]
	var capacity *metapb.GetCapacityResponse
	// A topology without a rack has no capacity for volumes that are confined to one.
	if named || len(segments) == 0 || p.policy.Access != metapb.Policy_SAME_RACK {
		if capacity, err = c.capacity(ctx, p.policy, rack); err != nil {
			return nil, err
		}
	}
	return &csispec.GetCapacityResponse{
		AvailableCapacity: p.policy.UsableSize(capacity.GetAvailable()),
		MaximumVolumeSize: wrapperspb.Int64(p.policy.UsableSize(capacity.GetMaximumVolumeSize())),
		MinimumVolumeSize: wrapperspb.Int64(minimum(in.GetVolumeCapabilities(), p.fsType)),
	}, nil
}

func (c *Controller) capacity(ctx context.Context, p *metapb.Policy, rack string) (*metapb.GetCapacityResponse, error) {
	return c.api.GetCapacity(ctx, &metapb.GetCapacityRequest{Rack: rack, Replicas: p.GetReplicas(), Policy: p})
}
