package client

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"syscall"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/detail"
	"github.com/gabion-storage/gabion/raft/internal/channel"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// errUnreachable means that no request was sent, because there was no connection.
var errUnreachable = fmt.Errorf("%w: no metadata server answers", block.ErrUnavailable)

var errSlow = errors.New("still connecting")

// dial connects to the server and records the outcome, which gRPC's connection state omits.
func (s *server) dial(ctx context.Context, address string) (net.Conn, error) {
	conn, err := s.names.dial(ctx, address)
	s.dialErr.Store(&err)
	return conn, err
}

// noteHandshake records a failed handshake as the outcome of the last dial, if that connected.
func (s *server) noteHandshake(cause error) {
	if last := s.dialErr.Load(); last == nil || *last == nil {
		var err error = &net.OpError{Op: "dial", Err: cause}
		s.dialErr.CompareAndSwap(last, &err)
	}
}

// hasValidPort reports whether a dial could ever succeed. A host name may start to resolve later.
func (s *server) hasValidPort() bool {
	_, port, _ := net.SplitHostPort(s.address)
	_, err := net.LookupPort("tcp", port)
	return port != "" && err == nil
}

// describe returns the address, with the last dial error unless that is a plain refusal. Of a DNS
// error it omits the resolver's addresses, which vary, because callers log each new text.
func (s *server) describe() string {
	last := s.dialErr.Load()
	var dial *net.OpError
	var dns *net.DNSError
	switch {
	case last == nil || !errors.As(*last, &dial) || errors.Is(dial, syscall.ECONNREFUSED):
		return s.address
	case errors.As(dial, &dns):
		return s.address + " (the name does not resolve)"
	}
	return fmt.Sprintf("%s (%v)", s.address, dial.Err)
}

// failures is what the attempts of one call have shown.
type failures struct {
	answer      error   // the latest error that a server returned
	from        *server // that server
	unreachable []*server
	shutOut     int   // consecutive attempts that were refused or reached no server
	refusal     error // the latest refusal among them
}

func (f *failures) note(s *server, err error) {
	f.shutOut++
	if channel.IsRefusal(err) {
		f.refusal = err
	} else if !errors.Is(err, errUnreachable) && !ended(err) {
		f.shutOut, f.refusal = 0, nil
	}
	switch {
	case errors.Is(err, errUnreachable):
		if !slices.Contains(f.unreachable, s) {
			f.unreachable = append(f.unreachable, s)
		}
		if f.from == s && !ended(err) {
			f.answer = nil // outdated: the server has gone since
		}
	case answered(err) && !ended(err) && (f.answer == nil || !expiredThere(err)):
		f.answer, f.from = err, s
	}
}

// expiredThere reports whether a server gave up at the call's deadline.
func expiredThere(err error) bool {
	return errors.Is(err, block.ErrUnavailable) && metapb.DetailOf(err, detail.Deadline) != ""
}

// cause explains why a call ran out of time or of servers; last is its last attempt's error. The
// answer of a live server says more than the deadline, or than the absence of another server.
func (f *failures) cause(last error) error {
	unreachable := errors.Is(last, errUnreachable)
	if f.answer != nil && (unreachable || ended(last) || expiredThere(last)) {
		return f.answer
	}
	if f.refusal != nil && unreachable {
		return f.refusal
	}
	if !unreachable {
		return last
	}
	var names []string
	for _, s := range f.unreachable {
		names = append(names, s.describe())
	}
	slices.Sort(names)
	err := fmt.Errorf("%w at %s", errUnreachable, strings.Join(names, ", "))
	for _, end := range []error{context.DeadlineExceeded, context.Canceled} {
		if errors.Is(last, end) {
			return fmt.Errorf("%w: %w", err, end)
		}
	}
	return fmt.Errorf("%w: is `gabion server` running there?", err)
}
