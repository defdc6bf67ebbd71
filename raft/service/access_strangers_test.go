package service

import (
	"context"
	"errors"
	"net"
	"strings"
	"sync"
	"testing"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

func TestOneHostCannotOccupyAllReviews(t *testing.T) {
	reviewer := fakeReviewer{blocked: make(chan struct{}, maxReviews)}
	w := newGuardedWorld(t, func(c *Config) { c.TokenReviewer = reviewer })
	ctx, cancel := context.WithCancel(t.Context())
	enroll := func() error { // on a new connection, without the client's retries
		conn := must(grpc.NewClient(w.address(), append(client.DialOptions(), client.WithTLS(certified("")))...))
		defer conn.Close()
		return metapb.FromStatus(errorOf(metapb.NewMetadataClient(conn).Enroll(ctx, byKubernetes("node:a", "a", "slow"))))
	}
	var flood sync.WaitGroup
	for range strangerCallsPerHost {
		flood.Go(func() { _ = enroll() })
		<-reviewer.blocked
	}
	if err := enroll(); !errors.Is(err, block.ErrUnavailable) || !strings.Contains(err.Error(), "enrollments already") {
		t.Errorf("one more call of that host: %v", err)
	}
	cancel()
	flood.Wait()
}

func TestStrangerHostsAreCountedApart(t *testing.T) {
	var hosts strangerHosts
	var leaves []func()
	for i := range 2 * strangerCallsPerHost {
		leaves = append(leaves, must(hosts.enter(&net.TCPAddr{IP: net.IPv4(192, 0, 2, byte(i%2)), Port: 1000 + i})))
	}
	for _, leave := range leaves {
		leave()
	}
	if len(hosts.calls) > 0 {
		t.Errorf("still counted: %v", hosts.calls)
	}
}
