package socket

import (
	"context"
	"net"
	"time"
)

const (
	// connectTime is the timeout for connecting to another server. The peer's kernel accepts
	// immediately however busy the server is.
	connectTime = 300 * time.Millisecond
	// A full link may drop a SYN, which the kernel resends only after a second. So another attempt
	// starts after each connectAgain without an answer.
	connectAgain = connectTime / 4
)

// Dial connects to another server. An error means that it is unreachable or not listening.
func Dial(ctx context.Context, address string) (net.Conn, error) {
	return dialFirst(ctx, func(ctx context.Context) (net.Conn, error) { return new(net.Dialer).DialContext(ctx, "tcp", address) })
}

// dialFirst returns the result of the attempt that ends first. Each attempt ends with its context.
func dialFirst(ctx context.Context, attempt func(context.Context) (net.Conn, error)) (net.Conn, error) {
	type result struct {
		conn net.Conn
		err  error
	}
	ctx, cancel := context.WithTimeout(ctx, connectTime)
	defer cancel()
	results, decided := make(chan result), make(chan struct{})
	defer close(decided)
	for {
		go func() {
			conn, err := attempt(ctx)
			select {
			case results <- result{conn, err}:
			case <-decided:
				if err == nil {
					_ = conn.Close()
				}
			}
		}()
		select {
		case r := <-results:
			return r.conn, r.err
		case <-time.After(connectAgain):
		}
	}
}
