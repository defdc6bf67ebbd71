package cluster_test

import (
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/socket"
	"github.com/gabion-storage/gabion/test/cluster"
)

// withTLS makes threeRacks start a cluster that requires TLS. Nil means three servers on loopback.
func withTLS(there []cluster.Options) []cluster.Options {
	if there == nil {
		there = make([]cluster.Options, 3)
	}
	for i := range there {
		there[i].TLS = true
	}
	return there
}

func joinToken(t *testing.T, s *cluster.Server, flags ...string) string {
	t.Helper()
	token, err := s.CreateToken(t.Context(), flags...)
	testkit.Check(t, err)
	return token
}

// dialAs returns the policy of a client that uses a server's credentials, if it has TLS.
func dialAs(s *cluster.Server) socket.DialPolicy {
	if !s.TLS {
		return nil
	}
	return s.Credentials()
}
