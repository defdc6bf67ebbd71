package cluster_test

import (
	"testing"

	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/cluster"
)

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
