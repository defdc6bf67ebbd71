package kubetrust

import (
	"cmp"
	"crypto/tls"
	"errors"
	"fmt"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/client"
)

// DialOptions returns the options of the plugin's metadata client.
func (e *Enrollment) DialOptions() []grpc.DialOption { return []grpc.DialOption{client.WithTLS(e)} }

// ClientTLS implements socket.DialPolicy. Its errors wrap ErrUnavailable, since Run keeps trying.
func (e *Enrollment) ClientTLS() (*tls.Config, error) {
	mode := e.current()
	if mode.Cluster == "" {
		return nil, e.waiting("the cluster's TLS mode")
	}
	if !mode.TLS {
		return nil, nil
	}
	config, err := e.source.ClientTLS()
	if err != nil {
		return nil, e.waiting("valid credentials")
	}
	return config, nil
}

func (e *Enrollment) waiting(what string) error {
	e.mu.Lock()
	defer e.mu.Unlock()
	return fmt.Errorf("%w: this plugin is waiting for %s: %v", block.ErrUnavailable, what, cmp.Or(e.problem, errors.New("a request is in progress")))
}

// Changed implements socket.DialPolicy.
func (e *Enrollment) Changed() <-chan struct{} {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.changed
}

// PlainNBD reports whether a server has allowed plain NBD, in an answer over TLS.
func (e *Enrollment) PlainNBD() bool { return e.current().PlainNBD }
