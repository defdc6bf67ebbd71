package link

import (
	"context"
	"errors"
	"fmt"
	"net"
	"time"

	"github.com/gabion-storage/gabion/server/block"
)

// Probe returns nil if the server at addr answers a greeting before ctx ends, or is only busy: it
// accepts the connection, and answers on others meanwhile. The greeting names no replica, so servers
// of every version refuse it without touching a disk.
func (d *Dialer) Probe(ctx context.Context, addr string) error {
	p := d.peer(addr)
	before := p.reads.Load()
	err := d.exchangeGreetings(ctx, addr, p)
	var late net.Error
	var op *net.OpError
	blocked := errors.As(err, &op) && op.Op == "dial" // a firewall may spare established links
	if err == nil || !blocked && errors.As(err, &late) && late.Timeout() && p.reads.Load() != before {
		return nil
	}
	return fmt.Errorf("%w: replica port %s: %w", block.ErrUnavailable, addr, err)
}

func (d *Dialer) exchangeGreetings(ctx context.Context, addr string, p *peer) error {
	conn, stream, err := d.open(ctx, addr, p)
	if err != nil {
		return err
	}
	defer func() { _ = stream.Close() }()
	defer context.AfterFunc(ctx, func() { _ = conn.SetDeadline(time.Unix(1, 0)) })()
	if err := (greeting{newest: newestVersion, oldest: oldestVersion}).send(stream); err != nil {
		return err
	}
	_, err = receive(stream)
	return err
}
