package cluster_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/cluster"
)

func dataDirOf(s *cluster.Server) string { return filepath.Join(s.Dir, "data") }

// wipeData kills a server and empties its data directory. Its disks remain.
func wipeData(t *testing.T, s *cluster.Server) {
	t.Helper()
	s.Kill()
	testkit.Check(t, os.RemoveAll(dataDirOf(s)))
	testkit.Check(t, os.Mkdir(dataDirOf(s), 0o700))
}

// tryRecover runs `gabion metadata recover` on a server's data directory.
func tryRecover(t *testing.T, s *cluster.Server, flags ...string) (string, error) {
	return s.CLI(t.Context(), append([]string{"metadata", "recover", "--data", dataDirOf(s)}, flags...)...)
}

// recoverMetadata kills a server, makes it the only voter of a new epoch, and starts it. It returns
// the output of the recovery.
func recoverMetadata(t *testing.T, s *cluster.Server, flags ...string) (out string) {
	t.Helper()
	s.Kill()
	var err error
	testkit.Eventually(t, time.Minute, "the remaining servers have lost their leader", func() bool {
		out, err = tryRecover(t, s, append([]string{"--yes", s.Node}, flags...)...)
		return err == nil || !strings.Contains(err.Error(), "still has a quorum")
	})
	testkit.Check(t, err)
	testkit.Check(t, s.Start(t.Context()))
	return out
}

// rejoinEpoch starts a stopped server that has no Raft state as a member of via's cluster.
func rejoinEpoch(t *testing.T, s, via *cluster.Server) {
	t.Helper()
	s.Join = via.MetadataAddress()
	if s.TLS {
		token, err := via.CreateToken(t.Context())
		testkit.Check(t, err)
		s.Token = token
	}
	testkit.Check(t, s.Start(t.Context()))
}
