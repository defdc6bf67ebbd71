package client

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/wait"
)

const (
	// resolveEvery is the interval at which all names are resolved, also those that are not in use.
	resolveEvery = 30 * time.Second
	// resolveTimeout is how long a dial waits for DNS if it knows the name's last addresses.
	resolveTimeout = 500 * time.Millisecond
)

// names remembers the addresses of the servers' host names. The cluster's DNS may fail with the
// same machine as the server in use, and a failover must then still find the other servers.
type names struct {
	hosts    []string
	resolver *net.Resolver
	life     context.Context
	stop     context.CancelFunc
	start    sync.Once

	mu    sync.Mutex
	known map[string][]string // by host
}

func newNames() *names {
	n := &names{resolver: net.DefaultResolver, known: map[string][]string{}}
	n.life, n.stop = context.WithCancel(context.Background())
	return n
}

// add must precede the first dial.
func (n *names) add(host string) {
	if _, err := netip.ParseAddr(host); err != nil && host != "" && !slices.Contains(n.hosts, host) {
		n.hosts = append(n.hosts, host)
	}
}

// dial connects to HOST:PORT. If the host does not resolve, it uses the last known addresses.
func (n *names) dial(ctx context.Context, address string) (conn net.Conn, err error) {
	n.start.Do(func() { go n.refresh() })
	dialer := net.Dialer{Timeout: connectTimeout, Resolver: n.resolver}
	host, port, _ := net.SplitHostPort(address) // Dial has checked it
	if n.last(host) != nil {
		brief, cancel := context.WithTimeout(ctx, resolveTimeout)
		_ = n.resolve(brief, host) // a failure keeps the last addresses
		cancel()
	}
	addresses := n.last(host)
	if addresses == nil {
		return dialer.DialContext(ctx, "tcp", address)
	}
	dialer.Timeout = max(connectTimeout/time.Duration(len(addresses)), resolveTimeout)
	for _, ip := range addresses {
		if conn, err = dialer.DialContext(ctx, "tcp", net.JoinHostPort(ip, port)); err == nil {
			break
		}
	}
	return conn, err
}

func (n *names) last(host string) []string {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.known[host]
}

func (n *names) resolve(ctx context.Context, host string) error {
	addresses, err := n.resolver.LookupHost(ctx, host)
	if err == nil {
		n.mu.Lock()
		defer n.mu.Unlock()
		n.known[host] = addresses
	}
	return err
}

// refresh resolves all names periodically, until the client is closed.
func (n *names) refresh() {
	for more := len(n.hosts) > 0; more; more = wait.Sleep(n.life, resolveEvery) {
		n.resolveAll()
	}
}

// resolveAll forgets a name that no longer exists, because another machine may get its address.
// If no name resolves, it blames DNS and forgets nothing.
func (n *names) resolveAll() {
	errs := make([]error, len(n.hosts))
	var lookups sync.WaitGroup
	for i, host := range n.hosts {
		lookups.Go(func() { errs[i] = n.resolve(n.life, host) })
	}
	lookups.Wait()
	if !slices.Contains(errs, nil) {
		return
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	for i, host := range n.hosts {
		if dns, ok := errors.AsType[*net.DNSError](errs[i]); ok && dns.IsNotFound {
			delete(n.known, host)
		}
	}
}
