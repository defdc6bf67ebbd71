package plugin

import (
	"context"
	"fmt"
	"io"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// consumerRegistry records registrations and answers them from a list of errors.
type consumerRegistry struct {
	metapb.MetadataClient
	mu      sync.Mutex
	answers []error
	heard   []*metapb.Consumer
}

func (r *consumerRegistry) RegisterConsumer(_ context.Context, in *metapb.Consumer, _ ...grpc.CallOption) (*metapb.RegisterConsumerResponse, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.heard = append(r.heard, in)
	if len(r.answers) == 0 {
		return &metapb.RegisterConsumerResponse{}, nil
	}
	err := r.answers[0]
	r.answers = r.answers[1:]
	return &metapb.RegisterConsumerResponse{}, err
}

// The scheduler and the metadata service must get the same limit.
func TestMaxVolumes(t *testing.T) {
	p, err := New(Config{Options: process.Options{Node: "n1", Rack: "r1", LogLevel: "info", LogFormat: "text"}, MaxVolumes: 7}, io.Discard)
	testkit.Check(t, err)
	p.Devices = new(Devices)
	testkit.Check(t, p.openNodeService(t.Context()))
	info, err := p.stager.NodeGetInfo(t.Context(), nil)
	if registered := p.announcer().consumer.GetMaxVolumes(); err != nil || info.GetMaxVolumesPerNode() != 7 || registered != 7 {
		t.Errorf("reported %v (%v), registered %d", info, err, registered)
	}
}

// A node retries its registration, repeats it periodically, and logs only changes of the outcome.
func TestAnnouncer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := &consumerRegistry{answers: []error{
			block.ErrUnavailable, block.ErrUnknown, nil, fmt.Errorf("%w: no such level", block.ErrPrecondition), fmt.Errorf("%w: no such level", block.ErrPrecondition),
		}}
		var log strings.Builder
		p, err := New(Config{Options: process.Options{Node: "n1", Rack: "r1", LogLevel: "info", LogFormat: "text"}}, &log)
		testkit.Check(t, err)
		a := p.announcer()
		a.api = r
		ctx, cancel := context.WithCancel(t.Context())
		done := make(chan struct{})
		go func() { defer close(done); a.run(ctx) }()
		time.Sleep(4*announceEvery + 10*time.Second)
		cancel()
		<-done
		if len(r.heard) != 7 || r.heard[0].GetName() != "n1" || r.heard[0].GetRack() != "r1" || r.heard[0].GetMaxVolumes() != 250 {
			t.Errorf("heard %d: %v", len(r.heard), r.heard[0])
		}
		text := log.String()
		for says, times := range map[string]int{"cannot register": 1, "is registered": 2, "refuses": 1} {
			if strings.Count(text, says) != times {
				t.Errorf("%q not %d times:\n%s", says, times, text)
			}
		}
	})
}
