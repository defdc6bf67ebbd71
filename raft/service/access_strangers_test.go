package service

import (
	"context"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestOneHostCannotOccupyAllReviews(t *testing.T) {
	reviewer := fakeReviewer{blocked: make(chan struct{}, maxReviews)}
	w := newGuardedWorld(t, func(c *Config) { c.TokenReviewer = reviewer })
	ctx, cancel := context.WithCancel(t.Context())
	enroll := func(ctx context.Context) error { // on a new connection, without the client's retries
		conn := testkit.Must(grpc.NewClient(w.address(), append(client.DialOptions(), client.WithTLS(certified("")))...))
		defer conn.Close()
		return metapb.FromStatus(errorOf(metapb.NewMetadataClient(conn).Enroll(ctx, byKubernetes("node:a", "a", "slow"))))
	}
	var flood sync.WaitGroup
	for range strangerCallsPerHost {
		flood.Go(func() { _ = enroll(ctx) })
		<-reviewer.blocked
	}
	brief, stop := context.WithTimeout(ctx, 300*time.Millisecond)
	defer stop()
	if err := enroll(brief); err == nil || len(reviewer.blocked) > 0 {
		t.Errorf("one more call of that host was reviewed: %v", err)
	}
	cancel()
	flood.Wait()
}
