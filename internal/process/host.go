package process

import (
	"errors"
	"fmt"
	"net"
	"os"

	"github.com/gabion-storage/gabion/internal/block"
)

// NodeName returns given, or the host name if given is empty.
func NodeName(given string) (string, error) {
	if given != "" {
		return given, nil
	}
	name, err := os.Hostname()
	if err != nil {
		return "", fmt.Errorf("%w: reading the host name: %w: add --node NAME", block.ErrUnavailable, err)
	}
	return name, nil
}

// HasAddress reports whether a network interface of this host has an address.
func HasAddress(ip net.IP) (bool, error) {
	own, err := net.InterfaceAddrs()
	if err != nil {
		return false, fmt.Errorf("%w: listing this host's addresses: %w", block.ErrUnavailable, err)
	}
	for _, o := range own {
		if n, ok := o.(*net.IPNet); ok && n.IP.Equal(ip) {
			return true, nil
		}
	}
	return false, nil
}

// CloseAll closes listeners, ignoring those that are nil or already closed.
func CloseAll(listeners ...net.Listener) error {
	var errs []error
	for _, l := range listeners {
		if l != nil {
			if err := l.Close(); !errors.Is(err, net.ErrClosed) {
				errs = append(errs, err)
			}
		}
	}
	return errors.Join(errs...)
}
