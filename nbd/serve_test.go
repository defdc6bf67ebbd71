package nbd_test

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopback"
	"github.com/gabion-storage/gabion/internal/testkit/tlstest"
	"github.com/gabion-storage/gabion/nbd"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/nbd/nbdtest"
	"go.uber.org/goleak"
)

const size = 64 << 20

func TestMain(m *testing.M) {
	if run := helpers[os.Getenv("NBD_TEST_HELPER")]; run != nil {
		run()
		return
	}
	goleak.VerifyTestMain(m)
}

// helpers are what the test binary does when a test starts it again as another process.
var helpers = map[string]func(){}

// served is a server under test with one volume, "v".
type served struct {
	*nbd.Server
	volume      *nbdtest.Memory
	exports     *nbdtest.Exports
	tcp         string
	unix        string
	log         *syncBuffer
	tls         *tlstest.Policy // if not nil, dial and enter use TLS
	clientGuard *socket.Guard
}

type syncBuffer struct {
	mu sync.Mutex
	bytes.Buffer
}

func (b *syncBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.Buffer.Write(p)
}

func (b *syncBuffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.Buffer.String()
}

// serve starts a server; the test's end shuts it down and checks that no stream is left. It
// requires TLS in tests whose names begin with TestTLS.
func serve(t testing.TB, change func(*nbd.Config, *served)) *served {
	t.Helper()
	s := &served{volume: nbdtest.NewMemory(size), log: new(syncBuffer)}
	s.exports = &nbdtest.Exports{Volumes: map[string]*nbdtest.Memory{"v": s.volume}, Refuse: map[string]error{}}
	cfg := nbd.Config{Exports: s.exports, Log: slog.New(slog.NewTextHandler(s.log, &slog.HandlerOptions{Level: slog.LevelDebug}))}
	// Both clocks stand still unless a test moves them: a busy machine must not look like a stopped process.
	cfg.BootTime = func() time.Duration { return 0 }
	if strings.HasPrefix(t.Name(), "TestTLS") {
		s.tls = tlstest.New(t, tlstest.Required)
		s.clientGuard = newGuard(t, s.tls.NBD())
		cfg.Guard, cfg.RelayGuard = s.clientGuard, newGuard(t, s.tls)
	}
	if change != nil {
		change(&cfg, s)
	}
	var err error
	if s.Server, err = nbd.New(cfg); err != nil {
		t.Fatal(err)
	}
	s.SetClock(cfg.BootTime)
	dir, err := os.MkdirTemp("", "nbd") // t.TempDir is too long for a socket's name
	testkit.Check(t, err)
	s.unix = filepath.Join(dir, "s")
	var serving sync.WaitGroup
	for _, at := range [][2]string{{"tcp", loopback.Address(t)}, {"unix", s.unix}} {
		ln, err := net.Listen(at[0], at[1])
		testkit.Check(t, err)
		if at[0] == "tcp" {
			s.tcp = ln.Addr().String()
		}
		serving.Go(func() {
			if err := s.Serve(context.Background(), ln); err != nil && !errors.Is(err, block.ErrShutdown) { // a short test ends before it begins
				t.Errorf("Serve: %v", err)
			}
		})
	}
	t.Cleanup(func() {
		ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
		defer cancel()
		if err := s.Shutdown(ctx); err != nil {
			t.Errorf("Shutdown: %v", err)
		}
		serving.Wait()
		if n := s.volume.Streams(); n != 0 {
			t.Errorf("%d streams were not disconnected", n)
		}
		if st := s.Stats(); st.Connections != 0 || st.PayloadBytes != 0 || st.ReplyBytes != 0 {
			t.Errorf("after the end something is left: %+v", st)
		}
		_ = os.RemoveAll(dir)
		if t.Failed() {
			t.Logf("the server's log:\n%s", s.log.String())
		}
	})
	return s
}

// dial opens volume v with the project's own client.
func (s *served) dial(t testing.TB, cfg client.Config) *client.Client {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	target := client.Target{Network: "unix", Address: s.unix, Export: "v"}
	if s.tls != nil {
		target = s.target(t, tlstest.Node)
	}
	c, err := client.Dial(ctx, target, cfg)
	testkit.Check(t, err)
	return c
}

func newGuard(t testing.TB, p socket.Policy) *socket.Guard {
	g := socket.NewGuard(p, slog.New(slog.DiscardHandler))
	t.Cleanup(g.Close)
	return g
}
