package client

import (
	"context"
	"net"
	"sync"
	"testing"
	"time"

	"golang.org/x/net/dns/dnsmessage"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// nameServer is the process's DNS during a test. It resolves every name to 127.0.0.1, except those
// that it is told to fail.
type nameServer struct {
	mu     sync.Mutex
	failed map[string]dnsmessage.RCode
}

const noAnswer dnsmessage.RCode = 0xff

func serveNames(t *testing.T) *nameServer {
	conn := testkit.Must(net.ListenPacket("udp", "127.0.0.1:0"))
	s, original := &nameServer{failed: map[string]dnsmessage.RCode{}}, net.DefaultResolver
	net.DefaultResolver = &net.Resolver{PreferGo: true, Dial: func(ctx context.Context, _, _ string) (net.Conn, error) {
		c, err := new(net.Dialer).DialContext(ctx, "udp", conn.LocalAddr().String())
		if err == nil {
			context.AfterFunc(ctx, func() { _ = c.Close() })
		}
		return c, err
	}}
	t.Cleanup(func() { net.DefaultResolver = original; _ = conn.Close() })
	go func() {
		for packet := make([]byte, 1500); ; {
			n, from, err := conn.ReadFrom(packet)
			if err != nil {
				return
			}
			if reply := s.answer(packet[:n]); reply != nil {
				_, _ = conn.WriteTo(reply, from)
			}
		}
	}()
	return s
}

func (s *nameServer) answer(query []byte) []byte {
	var m dnsmessage.Message
	if m.Unpack(query) != nil {
		return nil
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	q := m.Questions[0]
	m.Response, m.Authoritative, m.RCode = true, true, s.failed[q.Name.String()]
	if m.RCode == noAnswer {
		return nil
	}
	if m.RCode == dnsmessage.RCodeSuccess && q.Type == dnsmessage.TypeA {
		m.Answers = []dnsmessage.Resource{{
			Header: dnsmessage.ResourceHeader{Name: q.Name, Class: q.Class}, Body: &dnsmessage.AResource{A: [4]byte{127, 0, 0, 1}},
		}}
	}
	return testkit.Must(m.Pack())
}

func (s *nameServer) fail(code dnsmessage.RCode, hosts ...string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, host := range hosts {
		s.failed[host] = code
	}
}

const firstHost, secondHost = "first.gabion.test.", "second.gabion.test."

// dialByName returns a client that has used only the first of two servers, and has resolved both.
func dialByName(t *testing.T, first, second *script) *Client {
	named := func(host string, s *script) string {
		_, port, _ := net.SplitHostPort(serve(t, s))
		return net.JoinHostPort(host, port)
	}
	c := dial(t, named(firstHost, first), named(secondHost, second))
	testkit.Check(t, readMap(t, c))
	testkit.Eventually(t, time.Minute, "both names are resolved", func() bool {
		return c.list.names.last(firstHost) != nil && c.list.names.last(secondHost) != nil
	})
	return c
}

func readMap(t *testing.T, c *Client) error {
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	_, err := c.ReadMap(ctx, &metapb.ReadMapRequest{})
	return err
}

func TestFailoverNeedsNoDNS(t *testing.T) {
	for name, code := range map[string]dnsmessage.RCode{
		"silent": noAnswer, "failing": dnsmessage.RCodeServerFailure, "without the names": dnsmessage.RCodeNameError,
	} {
		t.Run(name, func(t *testing.T) {
			dns := serveNames(t)
			first, second := &script{answers: []error{nil}}, &script{}
			for range 100 {
				first.answers = append(first.answers, block.ErrShutdown)
			}
			c := dialByName(t, first, second)
			dns.fail(code, firstHost, secondHost)
			if code != noAnswer { // that would take the resolver's full timeout
				c.list.names.resolveAll()
			}
			if err := readMap(t, c); err != nil || second.made() != "map" {
				t.Errorf("the second server got the calls %q: %v", second.made(), err)
			}
		})
	}
}

// Another machine may get the address of a pod that no longer exists.
func TestRemovedNameIsForgotten(t *testing.T) {
	for code, forgotten := range map[dnsmessage.RCode]bool{dnsmessage.RCodeNameError: true, dnsmessage.RCodeServerFailure: false} {
		t.Run(code.String(), func(t *testing.T) {
			dns := serveNames(t)
			c := dialByName(t, &script{}, &script{})
			dns.fail(code, secondHost)
			if c.list.names.resolveAll(); (c.list.names.last(secondHost) == nil) != forgotten {
				t.Errorf("the addresses are %q", c.list.names.last(secondHost))
			}
		})
	}
}
