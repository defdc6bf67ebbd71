package socket

import (
	"net"
	"slices"
	"time"
)

// Pending holds the connections of a port that have not authenticated yet, and chooses which one
// makes room for another. The zero value is empty. It is not safe for concurrent use.
type Pending[T comparable] struct {
	byHost map[string][]waiter[T] // in the order of Add; never empty
	hosts  map[T]string
}

type waiter[T comparable] struct {
	conn     T
	accepted time.Time
}

// Len returns the number of connections.
func (p *Pending[T]) Len() int { return len(p.hosts) }

// Add adds a connection that is not in the set.
func (p *Pending[T]) Add(conn T, remote net.Addr, accepted time.Time) {
	if p.hosts == nil {
		p.byHost, p.hosts = map[string][]waiter[T]{}, map[T]string{}
	}
	host := hostOf(remote)
	p.hosts[conn], p.byHost[host] = host, append(p.byHost[host], waiter[T]{conn, accepted})
}

// Remove reports whether the connection was in the set.
func (p *Pending[T]) Remove(conn T) bool {
	host, found := p.hosts[conn]
	if !found {
		return false
	}
	delete(p.hosts, conn)
	p.byHost[host] = slices.DeleteFunc(p.byHost[host], func(w waiter[T]) bool { return w.conn == conn })
	if len(p.byHost[host]) == 0 {
		delete(p.byHost, host)
	}
	return true
}

// Next returns the connection to evict: the first of the host that has the most, so that a flood
// displaces only itself. The set must not be empty.
func (p *Pending[T]) Next() (conn T, accepted time.Time) {
	var most []waiter[T]
	for _, w := range p.byHost {
		if len(w) > len(most) || len(w) == len(most) && w[0].accepted.Before(most[0].accepted) {
			most = w
		}
	}
	return most[0].conn, most[0].accepted
}

// Evict removes and returns the Next connection.
func (p *Pending[T]) Evict() T {
	conn, _ := p.Next()
	p.Remove(conn)
	return conn
}

// hostOf returns an address without its port, or "" for a UNIX socket.
func hostOf(a net.Addr) string {
	host, _, _ := net.SplitHostPort(a.String())
	return host
}
