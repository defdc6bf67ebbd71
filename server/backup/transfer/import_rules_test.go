package transfer

import (
	"cmp"
	"context"
	"errors"
	"testing"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// partialImport is a cluster with one partly imported volume. One of its calls can fail.
type partialImport struct {
	metapb.MetadataClient
	load           *metapb.Load
	attachments    []*metapb.Attachment
	failsAt, calls int
	with           error
	deleted        bool
}

func (p *partialImport) answer() (*metapb.Volume, error) {
	if p.calls++; p.calls == p.failsAt {
		return nil, p.with
	}
	return &metapb.Volume{Size: 100, Load: p.load}, nil
}

func (p *partialImport) GetVolume(context.Context, *metapb.GetVolumeRequest, ...grpc.CallOption) (*metapb.GetVolumeResponse, error) {
	v, err := p.answer()
	return &metapb.GetVolumeResponse{Volume: v, Attachments: p.attachments}, err
}

func (p *partialImport) UpdateLoad(context.Context, *metapb.UpdateLoadRequest, ...grpc.CallOption) (*metapb.Volume, error) {
	return p.answer()
}

func (p *partialImport) DeleteVolume(context.Context, *metapb.DeleteVolumeRequest, ...grpc.CallOption) (*metapb.DeleteVolumeResponse, error) {
	_, err := p.answer()
	p.deleted = err == nil
	return nil, err
}

func TestPartialImportRules(t *testing.T) {
	attached := []*metapb.Attachment{{}}
	for name, c := range map[string]struct {
		origin  string
		cluster partialImport
		deleted bool
		err     error
	}{
		"a file, with its loader":   {"file", partialImport{attachments: attached}, true, nil},
		"a pipe, with its loader":   {standardInput, partialImport{attachments: attached}, false, block.ErrInUse},
		"an abandoned pipe":         {standardInput, partialImport{}, true, nil},
		"it is about to finish":     {standardInput, partialImport{load: &metapb.Load{Offset: 100}}, false, block.ErrInUse},
		"it failed at the end":      {standardInput, partialImport{load: &metapb.Load{Offset: 100, Failure: "why"}}, true, nil},
		"it has finished":           {standardInput, partialImport{load: &metapb.Load{Offset: 100, Finished: true}}, false, block.ErrExists},
		"the check fails":           {standardInput, partialImport{failsAt: 1, with: block.ErrIO}, false, block.ErrIO},
		"the fencing fails":         {"file", partialImport{failsAt: 2, with: block.ErrIO}, false, block.ErrIO},
		"the deletion fails":        {"file", partialImport{failsAt: 3, with: block.ErrIO}, false, block.ErrIO},
		"another client deleted it": {"file", partialImport{failsAt: 3, with: block.ErrNotFound}, false, nil},
	} {
		c.cluster.load = cmp.Or(c.cluster.load, &metapb.Load{})
		cluster, from := Cluster{API: &c.cluster}, &Input{origin: c.origin}
		if err := cluster.deletePartial(t.Context(), from, nil); err != nil || c.cluster.calls > 0 {
			t.Fatalf("%s: without a volume, %d calls were made: %v", name, c.cluster.calls, err)
		}
		if err := cluster.deletePartial(t.Context(), from, &metapb.Volume{}); !errors.Is(err, c.err) || c.cluster.deleted != c.deleted {
			t.Errorf("%s: deleted %t, %v", name, c.cluster.deleted, err)
		}
	}
}
