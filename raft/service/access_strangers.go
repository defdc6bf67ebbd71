package service

import (
	"fmt"
	"net"
	"sync"

	"github.com/gabion-storage/gabion/server/block"
)

// strangerCallsPerHost bounds the calls that one host runs on a server without a certificate, so
// that it cannot occupy all of the leader's token reviews.
const strangerCallsPerHost = 2

// strangerHosts counts those calls. The zero value is ready for use.
type strangerHosts struct {
	mu    sync.Mutex
	calls map[string]int // none is zero
}

// enter counts a call until leave, unless its host is at the limit.
func (h *strangerHosts) enter(from net.Addr) (leave func(), err error) {
	host, _, _ := net.SplitHostPort(from.String())
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.calls[host] >= strangerCallsPerHost {
		return nil, fmt.Errorf("%w: host %s is running %d enrollments already: try again", block.ErrUnavailable, host, strangerCallsPerHost)
	}
	if h.calls == nil {
		h.calls = map[string]int{}
	}
	h.calls[host]++
	return func() {
		h.mu.Lock()
		defer h.mu.Unlock()
		if h.calls[host]--; h.calls[host] == 0 {
			delete(h.calls, host)
		}
	}, nil
}
