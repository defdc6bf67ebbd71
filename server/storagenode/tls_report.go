package storagenode

import (
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/pki"
	"github.com/gabion-storage/gabion/raft/security/trust"
)

// maxPlainHosts bounds the addresses that a report lists for one port.
const maxPlainHosts = 5

// authority implements access.Authority.
type authority struct {
	*trust.Keeper
	node   string
	guards map[trust.Port]*socket.Guard
}

func (a authority) Describe() (*metapb.ServerTLS, error) {
	keys, err := a.Keys()
	if err != nil {
		return nil, err
	}
	r := &metapb.ServerTLS{Node: a.node, PublicKey: keys.PublicDER, SealingKey: keys.SealingKey(), Version: a.Version()}
	var first time.Time
	for _, c := range a.Certificates() {
		if first.IsZero() || c.NotAfter.Before(first) {
			first, r.ExpiresAt = c.NotAfter, c.NotAfter.UnixNano()
		}
	}
	for _, port := range guardedPorts {
		if count, hosts := a.guards[port].Plain(); count > 0 {
			r.Plain = append(r.Plain, &metapb.PlainConnections{Port: port, Count: int64(count), Hosts: hosts[:min(len(hosts), maxPlainHosts)]})
		}
	}
	return r, nil
}

// tlsConditions returns the warnings about this server's TLS for `gabion status`.
func (p *controlPlane) tlsConditions() (list []*metapb.Condition) {
	// Only the leader reports the mode, so that the status lists it once.
	if leader, _ := p.consensus.Leader(); leader == p.Node && p.expectsTLS() && p.identity.trust.Stored() == nil {
		list = append(list, condition(metapb.Condition_WARNING, "cluster",
			"TLS is off: any client that reaches a server can read, change and delete every volume.",
			"Run `gabion tls enable`, then `gabion tls require`. Volumes stay in use."))
	}
	const replace = "Replace the files in --tls-dir. The server reloads them."
	switch c, err := p.identity.trust.External(); {
	case err != nil:
		list = append(list, p.warning("Its external certificate is not usable: "+err.Error()+".", replace))
	case c != nil && time.Until(c.Leaf().NotAfter) < c.Leaf().NotAfter.Sub(c.Leaf().NotBefore)/10:
		list = append(list, p.warning("Its external certificate expires at "+c.Leaf().NotAfter.Format(time.RFC3339)+".", replace))
	}
	return list
}

func (i *identity) tlsMetrics(m process.Scrape) {
	m.Gauge("tls_mode", "The TLS mode that this server enforces: 0 off, 1 preparing, 2 optional, 3 required.").Set(float64(i.trust.Mode()))
	for issuer, c := range i.trust.Certificates() {
		m.Gauge("tls_certificate_expiry_timestamp_seconds", "When this server's certificate expires; the issuer is cluster or external.", "issuer").Set(float64(c.NotAfter.Unix()), issuer)
		lifetime := c.NotAfter.Sub(c.NotBefore)
		if issuer == "cluster" {
			lifetime = pki.Lifetime(c)
		}
		m.Gauge("tls_certificate_lifetime_seconds", "Time from the issue of this server's certificate to its expiry.", "issuer").Set(lifetime.Seconds(), issuer)
	}
	for port, g := range i.guards {
		plain, _ := g.Plain()
		m.Gauge("tls_plain_connections", "Open incoming connections without TLS.", "port").Set(float64(plain), strings.ToLower(port.String()))
		m.Counter("tls_refused_connections_total", "Connections that were refused or closed because they did not authenticate.", "port").Set(float64(g.Refusals()), strings.ToLower(port.String()))
	}
}
