package kernel

import (
	"crypto/tls"
	"fmt"

	"github.com/gabion-storage/gabion/server/block"
	"github.com/gabion-storage/gabion/server/socket"
)

// PlainNBDPolicy is a Config.TLS that can return devices from TLS to plain connections. A nil
// configuration alone does not do that, because a process that lacks its credentials has one too.
type PlainNBDPolicy interface {
	socket.DialPolicy
	// PlainNBD reports whether the cluster's administrator has chosen plain NBD.
	PlainNBD() bool
}

var errDowngrade = fmt.Errorf("%w: the device uses TLS, but this process has no credentials: restart it with --credentials",
	block.ErrUnavailable)

// sessionPolicy returns the policy for all sockets of a device's next session. Nil means plain.
func (m *Manager) sessionPolicy(r *record) (socket.DialPolicy, error) {
	var config *tls.Config
	var err error
	if m.cfg.TLS != nil {
		config, err = m.cfg.TLS.ClientTLS()
	}
	switch {
	case err != nil && r.knownPlain():
		return nil, nil
	case err != nil: // as text, because its sentinel says nothing about the volume
		return nil, fmt.Errorf("%w: the TLS credentials are not usable: %v", block.ErrUnavailable, err)
	case config != nil:
		return socket.Fixed(config), nil
	case r.TLS && !m.plainNBD():
		return nil, errDowngrade
	}
	return nil, nil
}

func (m *Manager) plainNBD() bool {
	policy, ok := m.cfg.TLS.(PlainNBDPolicy)
	return ok && policy.PlainNBD()
}

// knownPlain reports whether an existing device's last session was plain. A record that was rebuilt
// from kernel state has no flags, and knows nothing about that session.
func (r *record) knownPlain() bool { return !r.TLS && r.Phase != phaseConnecting && r.Flags != 0 }

// violatesPolicy reports whether a device should switch from plain to TLS, or back.
func (m *Manager) violatesPolicy(r *record) bool {
	policy, err := m.sessionPolicy(r)
	return err == nil && (policy != nil) != r.TLS
}
