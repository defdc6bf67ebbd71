package cluster

import (
	"context"
	"errors"
	"io"
	"testing"
	"testing/synctest"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/cmd/internal/progress"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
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

// stopAnswers gives its answers in turn, and then interrupts the command.
type stopAnswers struct {
	metapb.MetadataClient
	left      []stopAnswer
	interrupt func()
}

func (a *stopAnswers) PermitStop(ctx context.Context, _ *metapb.PermitStopRequest, _ ...grpc.CallOption) (*metapb.CheckStopResponse, error) {
	if len(a.left) == 0 {
		a.interrupt()
		return nil, block.ErrIO
	}
	next := a.left[0]
	a.left = a.left[1:]
	return next.CheckStop(ctx, nil)
}

func TestVacateWait(t *testing.T) {
	busy, down := stopAnswer{obstacle: "a last replica"}, stopAnswer{err: block.ErrUnavailable}
	for name, row := range map[string]struct {
		answers []stopAnswer
		want    error
	}{
		"no obstacle":         {[]stopAnswer{{}}, nil},
		"the obstacle ends":   {[]stopAnswer{busy, busy, {}}, nil},
		"the obstacle stays":  {[]stopAnswer{busy, busy}, context.Canceled},
		"the service returns": {[]stopAnswer{down, busy, down, {}}, nil},
		"it stays down":       {[]stopAnswer{down, down}, context.Canceled},
		"the call is refused": {[]stopAnswer{busy, {err: block.ErrPermission}}, block.ErrPermission},
	} {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			service := &stopAnswers{left: row.answers, interrupt: cancel}
			a := new(app.App).Fork(io.Discard, &client.Client{MetadataClient: service})
			if err := awaitStop(ctx, a, new(cobra.Command), &metapb.PermitStopRequest{Node: "n1"}); !errors.Is(err, row.want) || len(service.left) > 0 {
				t.Errorf("%s: got %v with %d answers left, want %v", name, err, len(service.left), row.want)
			}
		})
	}
}

func TestVacateWaitEndsWithItsTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		busy := stopAnswer{obstacle: "a last replica"}
		service := &stopAnswers{left: []stopAnswer{busy, busy, {}}}
		a, cmd := new(app.App).Fork(io.Discard, &client.Client{MetadataClient: service}), new(cobra.Command)
		cmd.Flags().DurationVar(&a.Timeout, "timeout", 0, "")
		testkit.Check(t, cmd.Flags().Set("timeout", (3*progress.PollInterval/2).String()))
		if err := awaitStop(t.Context(), a, cmd, &metapb.PermitStopRequest{Node: "n1"}); err == nil || len(service.left) != 1 {
			t.Errorf("got %v with %d answers left", err, len(service.left))
		}
	})
}
