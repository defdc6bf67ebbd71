package storagenode

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/time/rate"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/daemon"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/pki"
	"github.com/gabion-storage/gabion/raft/security/trust"
)

// The values of --tls.
const (
	TLSAuto   = "auto"
	TLSOn     = "on"
	TLSStored = "stored"
)

// JoinTokenVariable is the environment variable that may hold a join token.
const JoinTokenVariable = "GABION_JOIN_TOKEN"

func (c *Config) tokenAdvice() string {
	return "joining needs a token: run `gabion token create` on a server (`gabion node readmit " + text.ShellWord(c.Node) + "` if this node was reinstalled), " +
		"and pass it with --join-token-file or " + JoinTokenVariable
}

// TLSConfig holds a server's TLS options. The mode of an existing cluster is stored, not
// configured.
type TLSConfig struct {
	Use           string // TLSAuto, TLSOn or TLSStored
	Dir           string // with a certificate of an external CA
	JoinTokenFile string

	// The settings of a new cluster.
	PlainNBD            bool
	CertificateLifetime time.Duration
}

func (c *Config) completeTLS() error {
	if c.TLS.Use == TLSOn && c.Insecure {
		return process.Usagef("--tls on and --insecure contradict each other: use only one of them")
	}
	c.TLS.CertificateLifetime = cmp.Or(c.TLS.CertificateLifetime, metapb.DefaultCertificateLifetime)
	if err := metapb.ValidateCertificateLifetime(c.TLS.CertificateLifetime); err != nil {
		return process.Usagef("--certificate-lifetime: %w", err)
	}
	return nil
}

// expectsTLS reports whether the flags object to an existing cluster whose TLS is off. A loopback
// address does not, because releases up to 0.5.0 created such clusters without --insecure.
func (c *Config) expectsTLS() bool {
	return !c.Insecure && (c.TLS.Use == TLSOn || c.TLS.Use == TLSStored || c.TLS.Dir != "" || !daemon.IsLoopback(c.Listen))
}

func (c *Config) hasJoinToken() bool {
	return c.TLS.JoinTokenFile != "" || os.Getenv(JoinTokenVariable) != ""
}

// canEnroll reports whether this server has a way to prove that it may join.
func (c *Config) canEnroll() bool {
	return c.Join != "" && (c.hasJoinToken() || c.KubeTrust.Enabled() || c.TLS.Dir != "")
}

// joinToken reads the join token. Only a server that enrolls calls it, so the file may be deleted
// afterwards.
func (c *Config) joinToken() (token pki.JoinToken, err error) {
	source, text := JoinTokenVariable, []byte(os.Getenv(JoinTokenVariable))
	if c.TLS.JoinTokenFile != "" {
		if _, err := pki.ParseJoinToken(c.TLS.JoinTokenFile); err == nil {
			return token, process.Usagef("--join-token-file takes a path, not the token: other users can see arguments, so run `gabion token revoke`")
		}
		source = "--join-token-file"
		text, err = pki.ReadFile(c.TLS.JoinTokenFile)
	}
	if err == nil {
		token, err = pki.ParseJoinToken(string(text))
	}
	if err != nil {
		return token, fmt.Errorf("%s: %w", source, err)
	}
	return token, nil
}

// The following steps load, create and follow the server's TLS state.

// tlsInterval is the interval between checks of the certificates and of the need to catch up.
const tlsInterval = time.Second

var guardedPorts = []trust.Port{trust.Metadata, trust.Raft, trust.Replica, trust.NBD, trust.Relay}

// loadTLS reads the stored TLS state, and refuses a server that would run without TLS although its
// flags do not allow that.
func (i *identity) loadTLS(context.Context) (err error) {
	i.trust, err = trust.New(trust.Config{
		Data: i.Data, Node: i.Node, Hosts: []string{i.Advertise, "localhost", "127.0.0.1", "::1"}, External: i.TLS.Dir, Log: i.log,
	})
	if err != nil {
		return fmt.Errorf("--tls-dir: %w", err)
	}
	if i.origin == consensus.Blank {
		if i.Join == "" || i.canEnroll() {
			return nil
		}
		return i.checkPlain()
	}
	err = i.trust.Load()
	i.tlsLost = errors.Is(err, trust.ErrStateLost)
	switch {
	case i.canEnroll() && (i.tlsLost || err == nil && i.joining()):
		return nil
	case err == nil && i.trust.Stored() == nil:
		return i.checkPlain()
	}
	return err
}

// checkPlain returns why this server must not run with TLS off.
func (i *identity) checkPlain() error {
	reason := "--listen " + i.Listen + " is reachable from other machines"
	if daemon.IsLoopback(i.Listen) {
		reason = "--tls or --tls-dir asks for TLS"
	}
	insecure := "--insecure"
	if i.TLS.Use == TLSOn {
		insecure += " instead of --tls on"
	}
	switch {
	case i.tlsLost:
		return trust.ErrStateLost
	case !i.expectsTLS():
		return nil
	case i.TLS.Use == TLSStored && (!i.joining() || i.KubeTrust.Enabled()): // the mode is known, not probed
		return nil
	case i.joining():
		return fmt.Errorf("%w: %s, so %s; or join a cluster without TLS with %s", block.ErrPrecondition, reason, i.tokenAdvice(), insecure)
	}
	return fmt.Errorf("%w: %s, but this cluster has no encryption or authentication: start with %s, then run `gabion tls enable`",
		block.ErrPrecondition, reason, insecure)
}

// startTLS creates the TLS state of a new cluster, and the guards of the ports.
func (i *identity) startTLS(context.Context) error {
	if i.origin == consensus.Blank && i.trust.Stored() == nil {
		err := i.trust.Discard()
		if err == nil && !i.joining() && !i.Insecure {
			err = i.trust.Bootstrap(i.TLS.PlainNBD, i.TLS.CertificateLifetime)
		}
		if err != nil {
			return err
		}
	}
	switch mode := i.trust.Mode(); {
	case mode != metapb.TLSMode_TLS_REQUIRED:
		i.log.Warn("insecure: any client that can reach these ports can read and change all data", "listen", i.Listen, "tls", mode.Text())
	case i.Insecure:
		i.log.Info("--insecure has no effect, because the cluster requires TLS")
	}
	i.guards = map[trust.Port]*socket.Guard{}
	for _, port := range guardedPorts {
		i.guards[port] = socket.NewGuard(i.trust.Policy(port), i.log)
	}
	http := i.trust.Policy(trust.HTTP)
	i.http.Authenticate(http.ServerTLS, http.Admit)
	i.registry.MustRegister(process.Collector(i.tlsMetrics))
	return nil
}

func (i *identity) stopTLS(context.Context) error {
	for _, g := range i.guards {
		g.Close()
	}
	return nil
}

// serveLocalCLI tells the CLI on this machine where the server's credentials are.
func (i *identity) serveLocalCLI(ctx context.Context) {
	if i.listeners.local != nil {
		i.trust.ServeLocal(ctx, i.listeners.local)
	}
}

// followTLS adopts each replicated TLS state and renews the certificates. It stops a server whose
// key is no longer in that state.
func (i *identity) followTLS(ctx context.Context) {
	tick := time.NewTicker(tlsInterval)
	defer tick.Stop()
	warnings := rate.Sometimes{Interval: time.Minute}
	for {
		state, changed := i.machine.Security()
		err := i.trust.Adopt(state)
		if err == nil {
			select {
			case <-ctx.Done():
				return
			case <-changed:
			case <-tick.C:
				err = i.trust.Refresh()
			}
		}
		if errors.Is(err, trust.ErrNotStored) {
			warnings.Do(func() { i.log.Warn("cannot write to the data directory; retrying", "err", err) })
		} else if err != nil {
			i.group.Fail(err)
			return
		}
	}
}

// catchUpTLS fetches the TLS state from other servers while this one has no leader: it may be
// refusing a leader that joined while it was down.
func (p *controlPlane) catchUpTLS(ctx context.Context) {
	for ; ctx.Err() == nil; wait.Sleep(ctx, tlsInterval) {
		if p.identity.trust.Mode() < metapb.TLSMode_TLS_OPTIONAL {
			continue
		}
		var err error
		if leader, _ := p.consensus.Leader(); leader != "" {
			err = p.identity.rememberPeers()
		} else {
			err = p.identity.askPeers(ctx)
		}
		if err != nil {
			p.log.Debug("cannot exchange the TLS state", "err", err)
		}
	}
}

// rememberPeers stores the servers' addresses, because a restarted server cannot read them from its
// log before it has a leader.
func (i *identity) rememberPeers() error {
	var addresses []string
	for _, n := range i.machine.View().Nodes() {
		if n.GetName() != i.Node {
			addresses = append(addresses, n.GetMetadataAddress())
		}
	}
	if addresses == nil {
		return nil
	}
	return i.trust.RememberPeers(addresses)
}

// askPeers asks all known servers at once, so that unreachable ones cause no delay.
func (i *identity) askPeers(ctx context.Context) error {
	addresses, err := i.trust.Peers()
	addresses = append(addresses, i.joinAddresses()...)
	slices.Sort(addresses)
	var calls errgroup.Group
	for _, address := range slices.Compact(addresses) {
		calls.Go(func() error { return i.contact(ctx, []string{address}, i.askPeer) })
	}
	return errors.Join(err, calls.Wait())
}

func (i *identity) askPeer(ctx context.Context, c *client.Client) error {
	r, err := c.GetServerTLS(ctx, &metapb.GetServerTLSRequest{KnownVersion: new(i.trust.Stored().GetVersion())})
	if err != nil {
		return err
	}
	return i.trust.Adopt(r.GetSecurity())
}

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
