package fence

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// pages has one volume a page, each attached to n1 and n2.
type pages struct {
	metapb.MetadataClient
	list    []*metapb.Attachment
	refusal error // of Detach
}

func (p pages) GetConsumer(_ context.Context, in *metapb.GetConsumerRequest, _ ...grpc.CallOption) (*metapb.Consumer, error) {
	if in.GetName() == "n9" {
		return nil, fmt.Errorf("%w: no such node", block.ErrNotFound)
	}
	return &metapb.Consumer{Name: in.GetName()}, nil
}

func (p pages) ListVolumes(_ context.Context, in *metapb.ListVolumesRequest, _ ...grpc.CallOption) (*metapb.ListVolumesResponse, error) {
	switch {
	case in.GetSnapshots():
		return &metapb.ListVolumesResponse{Attachments: p.list[2:]}, nil
	case in.GetStartingToken() == "":
		return &metapb.ListVolumesResponse{Attachments: p.list[:1], NextToken: "1"}, nil
	}
	return &metapb.ListVolumesResponse{Attachments: p.list[1:2]}, nil
}

func (p pages) Detach(context.Context, *metapb.DetachRequest, ...grpc.CallOption) (*metapb.DetachResponse, error) {
	return nil, metapb.FromStatus(metapb.ToStatus(p.refusal))
}

func (p pages) GetVolume(context.Context, *metapb.GetVolumeRequest, ...grpc.CallOption) (*metapb.GetVolumeResponse, error) {
	return &metapb.GetVolumeResponse{Attachments: p.list[:2]}, nil
}

func TestAttachmentsAndTheirRevocation(t *testing.T) {
	var p pages
	var want []*metapb.Attachment
	for i := range 2 {
		a := &metapb.Attachment{Id: block.NewUUID().String(), VolumeId: block.NewUUID().String(), Node: "n1", Revoking: i == 1}
		want = append(want, a)
		p.list = append(p.list, a, &metapb.Attachment{Id: block.NewUUID().String(), VolumeId: a.VolumeId, Node: "n2"})
	}
	if got, err := Attachments(t.Context(), p, "n1"); err != nil || !slices.Equal(got, want) {
		t.Errorf("%v, %v", got, err)
	}
	if _, err := Attachments(t.Context(), p, "n9"); !errors.Is(err, block.ErrNotFound) {
		t.Errorf("a node that is unknown: %v", err)
	}
	for _, c := range []struct {
		refusal  error
		stranded bool
	}{
		{nil, false},
		{fmt.Errorf("%w: not confirmed yet", block.ErrUnavailable), false},
		{metapb.WithDetail(fmt.Errorf("%w: nobody can confirm", block.ErrUnavailable), metapb.DetailStranded, "s1"), true},
	} {
		p.refusal = c.refusal
		if err := detach(t.Context(), p, want[0]); (err == nil) != (c.refusal == nil) || errors.Is(err, errStranded) != c.stranded {
			t.Errorf("%v becomes %v", c.refusal, err)
		}
	}
	p.list[0].Shared, p.list[1].Shared = true, true
	if err := detach(t.Context(), p, want[0]); err == nil || errors.Is(err, errStranded) {
		t.Errorf("an unconfirmed revocation beside another writer counts as fenced: %v", err)
	}
}
