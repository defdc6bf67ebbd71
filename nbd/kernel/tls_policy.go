package kernel

import (
	"crypto/tls"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
)

var errDowngrade = fmt.Errorf("%w: the device uses TLS, but this process has no credentials: restart it with --credentials",
	block.ErrUnavailable)

// tlsPolicy holds the answers of Config.TLS at one moment.
type tlsPolicy struct {
	config   *tls.Config
	err      error
	plainNBD bool
	// The cluster has not answered yet, so the policy may be unaware of plain NBD.
	tentative bool
}

func (m *Manager) policy() (p tlsPolicy) {
	p.tentative = !m.informed.Load()
	if m.cfg.TLS != nil {
		p.config, p.err = m.cfg.TLS.ClientTLS()
		p.plainNBD = m.cfg.TLS.PlainNBD()
	}
	return p
}

// forSession returns the policy for all sockets of a device's next session. Nil means plain.
func (p tlsPolicy) forSession(r *record) (socket.DialPolicy, error) {
	switch {
	case r.knownPlain() && (p.err != nil || p.tentative):
		return nil, nil
	case p.err != nil: // as text, because its sentinel says nothing about the volume
		return nil, fmt.Errorf("%w: the TLS credentials are not usable: %v", block.ErrUnavailable, p.err)
	case p.config != nil:
		return socket.Fixed(p.config), nil
	case r.TLS && !p.plainNBD:
		return nil, errDowngrade
	}
	return nil, nil
}

// knownPlain reports whether an existing device's last session was plain. A record that was rebuilt
// from kernel state has no flags, and knows nothing about that session.
func (r *record) knownPlain() bool { return !r.TLS && r.Phase != phaseConnecting && r.Flags != 0 }

// switches reports whether a device should switch from plain to TLS, or back. It ignores
// tentative, because a switch starts with a metadata query.
func (p tlsPolicy) switches(r *record) bool {
	p.tentative = false
	policy, err := p.forSession(r)
	return err == nil && (policy != nil) != r.TLS
}
