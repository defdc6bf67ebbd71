package consensus

import (
	"bytes"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

func TestOnlyLastingTroubleIsLoggedAsAnError(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out bytes.Buffer
		log := newLogger(slog.New(slog.NewTextHandler(&out, nil)), "raft")
		unreachable := func(peer string, d time.Duration) (loggedError bool) {
			out.Reset()
			for end := time.Now().Add(d); time.Now().Before(end); time.Sleep(time.Second) {
				log.Error("failed to heartbeat to", "peer", peer)
			}
			if out.Len() == 0 {
				t.Errorf("nothing was logged of %s", peer)
			}
			return strings.Contains(out.String(), "level=ERROR")
		}
		for _, peer := range []string{"n1", "n2", "n3", "n1"} {
			if unreachable(peer, transientFor/2) {
				t.Errorf("a restart of %s is an error", peer)
			}
		}
		if !unreachable("n2", transientFor+2*quietInterval) {
			t.Error("an outage is no error")
		}
		out.Reset()
		if log.Error("failed to commit logs"); !strings.Contains(out.String(), "level=ERROR") {
			t.Errorf("a failed write is logged as %q", &out)
		}
	})
}
