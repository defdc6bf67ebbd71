package storagenode

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// checkOrder compares what the log says of the steps with the list itself.
func checkOrder(t *testing.T, started, stopped string) {
	t.Helper()
	at := -1
	for _, s := range (&Server{}).steps() {
		next := strings.Index(started, `"started","step":"`+s.Name+`"`)
		if s.Start != nil && next <= at {
			t.Errorf("step %s did not start in its turn", s.Name)
		}
		at = next
	}
	at = len(stopped)
	for _, s := range (&Server{}).steps() {
		if s.Stop == nil {
			continue
		}
		next := strings.Index(stopped, `"stopped","step":"`+s.Name+`"`)
		if next < 0 || next >= at {
			t.Errorf("step %s did not stop in its turn", s.Name)
		}
		at = next
	}
}

// Each dependency starts before the step that needs it, and stops after it.
func TestStepOrder(t *testing.T) {
	place := map[string]int{}
	for i, s := range (&Server{}).steps() {
		place[s.Name] = i
	}
	for _, c := range []struct{ first, then, why string }{
		{"upgrade check", "data directory", "a server that is refused beside an old one has written nothing"},
		{"second upgrade check", "disks", "an old leader's cluster gets no disk of a new server"},
		{"data directory", "listeners", "a server without the lock must not bind ports"},
		{"data directory", "consensus", "a second server beside a stopped first writes nothing (H39)"},
		{"listeners", "consensus", "a port in use is found before anything is written"},
		{"data check", "consensus", "no cluster is bootstrapped over another cluster's disk (H70)"},
		{"join", "consensus", "an empty directory under a voter's name must not listen for Raft"},
		{"http", "consensus", "health answers while a long log is read"},
		{"consensus", "metadata service", "it answers from the replicated state"},
		{"metadata service", "disks", "the cluster's identity and extent size decide which disks are its own"},
		{"disks", "registration", "a node is registered with its disks"},
		{"registration", "volumes", "grants go to registered processes"},
		{"disks", "volumes", "closing a volume syncs its disks"},
		{"metadata service", "volumes", "closing a volume may confirm a detach"},
		{"volumes", "disk watch", "what the disks report goes to the volumes"},
		{"volumes", "metadata watch", "what changes goes to the volumes"},
		{"volumes", "nbd", "connections end before the volumes under them"},
		{"nbd", "readiness", "new clients go elsewhere before connections end"},
	} {
		a, known := place[c.first]
		b, alsoKnown := place[c.then]
		if !known || !alsoKnown || a >= b {
			t.Errorf("%q must start before %q: %s", c.first, c.then, c.why)
		}
	}
}

// A fatal error in a component stops the server with that error, and readiness fails.
func TestServerFails(t *testing.T) {
	defer goleak.VerifyNone(t, goleak.IgnoreCurrent())
	r, done := startAlone(t.Context(), t, io.Discard)
	r.group.Fail(fmt.Errorf("%w: for the test", block.ErrFormat))
	if err := <-done; !errors.Is(err, block.ErrFormat) {
		t.Errorf("ended with %v", err)
	}
	if err := r.Readiness(); err == nil {
		t.Error("it still claims to be ready")
	}
}

// startAlone bootstraps a server on free ports and waits until it is ready.
func startAlone(ctx context.Context, t *testing.T, log io.Writer) (*Server, <-chan error) {
	t.Helper()
	c := Config{
		Data: t.TempDir(), Disks: []string{t.TempDir()}, Listen: "127.0.0.1", NBDSocket: noSocket, Bootstrap: true, ExtentSize: 1 << 20, DefaultReplicas: 1,
		Options: process.Options{Node: "n1", Rack: "r1", LogLevel: "debug", LogFormat: "json", Grace: 5 * time.Second},
	}
	testkit.Check(t, c.Complete())
	s, err := New(c, log)
	testkit.Check(t, err)
	s.WaitFor("it was not started")
	done := make(chan error, 1)
	go func() { done <- s.Run(ctx) }()
	for s.Readiness() != nil {
		select {
		case err := <-done:
			t.Fatalf("the server exited: %v", err)
		case <-time.After(time.Millisecond):
		}
	}
	return s, done
}

func TestStopsInReverseOrder(t *testing.T) {
	var log strings.Builder
	ctx, stop := context.WithCancel(t.Context())
	_, done := startAlone(ctx, t, &log)
	stop()
	testkit.Check(t, <-done)
	checkOrder(t, log.String(), log.String())
}
