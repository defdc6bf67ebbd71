package nbd

import (
	"fmt"
	"net"

	"github.com/pojntfx/go-nbd/pkg/protocol"

	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/nbd/wire"
)

// This file applies the port's policy to a handshake; see DESIGN.md, TLS.

// clientGuard returns the Guard of a direct client. File permissions protect the UNIX socket.
func (c *conn) clientGuard() *socket.Guard {
	if _, local := c.nc.(*net.UnixConn); local {
		return nil
	}
	return c.srv.cfg.Guard
}

// startTLS handles STARTTLS. The handshake never reads ahead, so plaintext that was sent behind the
// option can only make the TLS handshake fail.
func (n *negotiation) startTLS(id uint32, data []byte) error {
	switch {
	case !n.clientGuard().OffersTLS():
		return n.refuse(id, refusedUnsup, "this server does not support TLS")
	case !n.fixed:
		return n.refuse(id, wire.RepErrInvalid, "STARTTLS needs the client flag C_FIXED_NEWSTYLE")
	case len(data) != 0:
		return n.refuse(id, wire.RepErrInvalid, "STARTTLS takes no data")
	case n.usesTLS():
		return n.refuse(id, wire.RepErrInvalid, "the connection already uses TLS")
	}
	if err := n.ack(id); err != nil {
		return err
	}
	n.forgetOptions()
	secured, err := n.entry.StartTLS()
	if err != nil {
		return n.broken(err)
	}
	n.secured, n.peer = secured, secured
	return nil
}

// forgetOptions undoes every option so far, because a third party may have injected it.
func (n *negotiation) forgetOptions() {
	n.entry = n.entry.Transfer(n.clientGuard())
	n.mu.Lock()
	defer n.mu.Unlock()
	n.structured, n.meta, n.metaName = false, false, ""
	n.relayed, n.patient, n.client, n.failover = false, false, nil, failover{}
}

// admit returns why the peer may not use an option. From RELAY on, the policy of relays decides.
func (n *negotiation) admit(id uint32) error {
	switch id {
	case wire.OptStartTLS, protocol.NEGOTIATION_ID_OPTION_ABORT:
		return nil
	case wire.OptRelay:
		n.entry = n.entry.Transfer(n.srv.cfg.RelayGuard)
	}
	return n.entry.Admit()
}

// turnAway answers an option that admit refused. The connection stays open, because clients report
// only the refusal of their last option, and a plain one may still start TLS.
func (n *negotiation) turnAway(id, length uint32, reason error) error {
	if id == wire.OptExportName || length > maxSkip {
		return fmt.Errorf("nbd: %w", reason)
	}
	if err := n.skip(int(length)); err != nil {
		return err
	}
	kind, text := policyRefusal(reason, n.usesTLS())
	return n.refuse(id, kind, text)
}

func (c *conn) usesTLS() bool { return c.secured != nil }
