package service

import (
	"context"
	"errors"
	"net"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

func TestOneHostCannotOccupyAllReviews(t *testing.T) {
	reviewer := fakeReviewer{blocked: make(chan struct{}, maxReviews)}
	w := newGuardedWorld(t, func(c *Config) { c.TokenReviewer = reviewer })
	ctx, cancel := context.WithCancel(t.Context())
	enroll := func(ctx context.Context) error { // on a new connection, without the client's retries
		conn := must(grpc.NewClient(w.address(), append(client.DialOptions(), client.WithTLS(certified("")))...))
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

func TestStrangerHostsAreCountedApart(t *testing.T) {
	var hosts strangerHosts
	var leaves []func()
	for i := range 2 * strangerCallsPerHost {
		leaves = append(leaves, must(hosts.enter(t.Context(), &net.TCPAddr{IP: net.IPv4(192, 0, 2, byte(i%2)), Port: 1000 + i})))
	}
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := hosts.enter(ended, &net.TCPAddr{IP: net.IPv4(192, 0, 2, 1)}); !errors.Is(err, block.ErrUnavailable) {
		t.Errorf("a call beyond the limit: %v", err)
	}
	for _, leave := range leaves {
		leave()
	}
	if len(hosts.hosts) > 0 {
		t.Errorf("still counted: %v", hosts.hosts)
	}
}
