package daemon

import (
	"context"
	"crypto/tls"
	"fmt"
	"net"
	"net/http"
	"slices"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
)

type httpAccess struct {
	config func() *tls.Config
	admit  func(*tls.ConnectionState) error
}

// Authenticate makes the port accept TLS as well as plain HTTP, while config returns a
// configuration. For each request, admit decides whether the client gets profiles, and names in the
// metrics. The state of a plain connection is nil. Before this call, no client is admitted.
func (h *HTTP) Authenticate(config func() *tls.Config, admit func(*tls.ConnectionState) error) {
	h.access.Store(&httpAccess{config, admit})
}

// refusal returns why a request gets neither names nor profiles.
func (h *HTTP) refusal(r *http.Request) error {
	access := h.access.Load()
	if access == nil {
		return fmt.Errorf("%w: this process cannot check credentials", block.ErrPermission)
	}
	if c, ok := r.Context().Value(connKey{}).(*dualConn); ok {
		if secured, ok := c.stream.(*tls.Conn); ok {
			return access.admit(new(secured.ConnectionState()))
		}
	}
	return access.admit(nil)
}

// withoutNames replaces each name that a user chose for a volume by the volume's id. It keeps the
// series and their labels, so that queries that join on them still have results.
func withoutNames(all prometheus.Gatherer) prometheus.GathererFunc {
	return func() ([]*dto.MetricFamily, error) {
		families, err := all.Gather()
		for _, family := range families {
			for _, m := range family.GetMetric() {
				if slices.ContainsFunc(m.GetLabel(), isName) {
					m.Label = replaceNames(m.GetLabel())
				}
			}
		}
		return families, err
	}
}

func isName(l *dto.LabelPair) bool {
	return l.GetName() == "volume" || l.GetName() == "claim" || l.GetName() == "claim_namespace"
}

// replaceNames returns a copy, because a collector may use its labels for the next scrape too.
func replaceNames(labels []*dto.LabelPair) []*dto.LabelPair {
	var id string
	for _, l := range labels {
		if l.GetName() == "volume_id" {
			id = l.GetValue()
		}
	}
	labels = slices.Clone(labels)
	for i, l := range labels {
		if isName(l) {
			labels[i] = &dto.LabelPair{Name: l.Name, Value: &id}
		}
	}
	return labels
}

type connKey struct{}

func withConn(ctx context.Context, c net.Conn) context.Context {
	return context.WithValue(ctx, connKey{}, c)
}

// dualListener accepts plain and TLS connections on one port.
type dualListener struct {
	net.Listener
	http *HTTP
}

func (l dualListener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return &dualConn{Conn: c, http: l.http, stream: c}, nil
}

// dualConn chooses its protocol in the first Read, so that a silent client cannot block Accept.
// The HTTP server sets a deadline for that Read, and starts no other call before it returns.
type dualConn struct {
	net.Conn
	http   *HTTP
	stream net.Conn
	chosen bool
}

func (c *dualConn) Read(p []byte) (int, error) {
	if !c.chosen {
		asked, err := socket.StartsTLS(c.Conn) // no HTTP request starts like a handshake
		if err != nil {
			return 0, err
		}
		c.chosen = true
		if access := c.http.access.Load(); access != nil && asked {
			if config := access.config(); config != nil {
				c.stream = tls.Server(c.stream, config)
			}
		}
	}
	return c.stream.Read(p)
}

func (c *dualConn) Write(p []byte) (int, error) { return c.stream.Write(p) }
