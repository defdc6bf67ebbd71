package cluster

import (
	"context"
	"errors"
	"testing"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

type stopAnswer struct {
	metapb.MetadataClient
	obstacle string
	err      error
}

func (a stopAnswer) CheckStop(context.Context, *metapb.CheckStopRequest, ...grpc.CallOption) (*metapb.CheckStopResponse, error) {
	return &metapb.CheckStopResponse{Obstacle: a.obstacle}, a.err
}

func TestVacateCheck(t *testing.T) {
	for answer, want := range map[stopAnswer]error{
		{}:                           nil,
		{obstacle: "a last replica"}: block.ErrInUse,
		{err: block.ErrUnavailable}:  block.ErrUnavailable,
	} {
		if err := checkStop(t.Context(), &client.Client{MetadataClient: answer}, "n1"); !errors.Is(err, want) {
			t.Errorf("%+v: got %v, want %v", answer, err, want)
		}
	}
}
