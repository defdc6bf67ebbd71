package client

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync/atomic"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
)

// session is a set of connections to one server that are opened and closed together.
type session struct {
	export  Export
	links   []*link
	started atomic.Uint64 // calls so far; the links take turns
}

// openSession connects to a server. ctx bounds the dialling and the handshakes. With follows, the
// client has other servers to turn to, so this one must greet within greetingTime.
func openSession(ctx context.Context, t Target, cfg Config, follows bool) (*session, error) {
	s := &session{}
	for i := range cfg.Connections {
		nc, export, err := open(ctx, t, !cfg.Simple, follows)
		if err == nil && i > 0 && export != s.export {
			_ = nc.Close()
			err = fmt.Errorf("nbd: %s: %w: its connections describe the export differently", t, ErrProtocol)
		}
		if err != nil {
			s.Abort()
			return nil, err
		}
		s.export = export
		s.links = append(s.links, newLink(nc, export, cfg))
		if !export.MultiConn() {
			break
		}
	}
	return s, nil
}

func open(ctx context.Context, t Target, structured, follows bool) (net.Conn, Export, error) {
	h := handshake{target: t, greeted: func() {}, follows: follows, upgrade: socket.Upgrade}
	if follows {
		limited, cancel := context.WithCancelCause(ctx)
		defer cancel(nil)
		late := time.AfterFunc(greetingTime, func() { cancel(fmt.Errorf("%w: no greeting within %v", block.ErrUnavailable, greetingTime)) })
		defer late.Stop()
		ctx, h.greeted = limited, func() { late.Stop() }
	}
	var d net.Dialer
	nc, err := d.DialContext(ctx, t.Network, t.Address)
	if err != nil {
		return nil, Export{}, fmt.Errorf("nbd: %w: %w", block.ErrUnavailable, err)
	}
	h.conn = nc
	conn, export, err := h.do(ctx, structured)
	if err != nil {
		_ = nc.Close()
		return nil, Export{}, err
	}
	return conn, export, nil
}

func (s *session) setTimeout(d time.Duration) {
	for _, l := range s.links {
		l.setTimeout(d)
	}
}

// Export implements carrier.
func (s *session) Export() Export { return s.export }

// Start implements carrier.
func (s *session) Start(call *Call) {
	s.links[(s.started.Add(1)-1)%uint64(len(s.links))].start(call)
}

// Close implements carrier.
func (s *session) Close() error {
	var err error
	for _, l := range s.links {
		err = errors.Join(err, l.close())
	}
	return err
}

// Abort implements carrier.
func (s *session) Abort() {
	for _, l := range s.links {
		l.fail(fmt.Errorf("nbd: aborted: %w", block.ErrShutdown))
		<-l.ended
	}
}
