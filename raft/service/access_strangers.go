package service

import (
	"context"
	"fmt"
	"net"
	"sync"

	"github.com/gabion-storage/gabion/server/block"
)

// strangerCallsPerHost bounds the calls that one host runs on a server without a certificate, so
// that it cannot occupy all of the leader's token reviews. Further calls wait; the Guard bounds
// their number and age.
const strangerCallsPerHost = 2

// strangerHosts admits those calls. The zero value is ready for use.
type strangerHosts struct {
	mu    sync.Mutex
	hosts map[string]*strangerHost // those with a running or waiting call
}

type strangerHost struct {
	running chan struct{}
	calls   int
}

// enter waits for one of the host's slots, and holds it until leave.
func (s *strangerHosts) enter(ctx context.Context, from net.Addr) (leave func(), err error) {
	name, _, _ := net.SplitHostPort(from.String())
	h := s.count(name, 1)
	select {
	case h.running <- struct{}{}:
		return func() {
			<-h.running
			s.count(name, -1)
		}, nil
	case <-ctx.Done():
		s.count(name, -1)
		return nil, fmt.Errorf("%w: host %s is running %d enrollments already: try again", block.ErrUnavailable, name, strangerCallsPerHost)
	}
}

func (s *strangerHosts) count(name string, more int) *strangerHost {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.hosts == nil {
		s.hosts = map[string]*strangerHost{}
	}
	h := s.hosts[name]
	if h == nil {
		h = &strangerHost{running: make(chan struct{}, strangerCallsPerHost)}
		s.hosts[name] = h
	}
	if h.calls += more; h.calls == 0 {
		delete(s.hosts, name)
	}
	return h
}
