// Package netns runs functions in other network namespaces.
package netns

import (
	"context"
	"fmt"
	"net"

	"github.com/gabion-storage/gabion/internal/namespace"
)

// Do runs f on a thread that is in the network namespace which a file stands for, such as
// /run/netns/NAME or /proc/PID/ns/net. Sockets that f opens stay there.
func Do(file string, f func() error) error {
	return namespace.Do("net", func() error { return namespace.Enter(file) }, f)
}

// Dialer returns a function that dials from there, as http.Transport wants it.
func Dialer(file string) func(ctx context.Context, network, addr string) (net.Conn, error) {
	return func(ctx context.Context, network, addr string) (c net.Conn, err error) {
		err = Do(file, func() (err error) {
			c, err = new(net.Dialer).DialContext(ctx, network, addr)
			return err
		})
		if err != nil {
			return nil, fmt.Errorf("from %s: %w", file, err)
		}
		return c, nil
	}
}
