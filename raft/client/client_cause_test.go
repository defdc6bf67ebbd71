package client

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/test/bufconn"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopback"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/internal/channel"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// Metadata calls ignore HTTPS_PROXY. The client runs in a child process because Go reads the
// proxy variables only once.
func TestProxyIsIgnored(t *testing.T) {
	const target = "GABION_TEST_METADATA"
	if address := os.Getenv(target); address != "" {
		conn, err := grpc.NewClient("passthrough:///"+address, DialOptions()...)
		testkit.Check(t, err)
		defer func() { _ = conn.Close() }()
		for _, c := range []metapb.MetadataClient{metapb.NewMetadataClient(conn), dial(t, address)} {
			if _, err := c.ReadMap(t.Context(), &metapb.ReadMapRequest{}); err != nil {
				t.Fatal(err)
			}
		}
		return
	}
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		t.Errorf("the proxy got %s %s", r.Method, r.Host)
		w.WriteHeader(http.StatusForbidden)
	}))
	defer proxy.Close()
	s := &script{}
	// Go never proxies 127.0.0.1. It would proxy 0.0.0.0, which reaches the same listener.
	address := strings.Replace(serve(t, s), "127.0.0.1", "0.0.0.0", 1)
	cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^TestProxyIsIgnored$", "-test.timeout=1m")
	cmd.Env = []string{target + "=" + address, "HTTPS_PROXY=" + proxy.URL}
	if out, err := cmd.CombinedOutput(); err != nil || s.made() != "map map" {
		t.Errorf("%v, calls %q:\n%s", err, s.made(), out)
	}
}

// dialInMemory serves s without a network, as a fake clock requires. Every address in the
// comma-separated list reaches it, unless before returns an error for that dial.
func dialInMemory(t *testing.T, s *script, addresses string, before func(ctx context.Context, address string) error) (*Client, *grpc.Server) {
	t.Helper()
	l, server := bufconn.Listen(1<<16), grpc.NewServer()
	metapb.RegisterMetadataServer(server, s)
	go func() { _ = server.Serve(l) }()
	t.Cleanup(server.Stop)
	api, err := Dial(strings.Split(addresses, ","), grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
		if err := before(ctx, address); err != nil {
			return nil, err
		}
		return l.DialContext(ctx)
	}))
	testkit.Check(t, err)
	t.Cleanup(func() { _ = api.Close() })
	return api, server
}

// A timeout names the cause, whichever server was tried last.
func TestTimeoutNamesTheCause(t *testing.T) {
	for _, c := range []struct {
		servers, want string
		hangs, dies   bool
	}{
		{servers: "up:1,down:1", want: "no quorum"},
		{servers: "down:1,up:1", want: "no quorum"},
		{servers: "down:1,down:2", want: "answers at down:1, down:2"},
		{servers: "up:1,down:1", dies: true, want: "answers at down:1, up:1"},
		{servers: "down:1,up:1", hangs: true, want: "no answer from the metadata server at up:1"},
	} {
		t.Run(c.want, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := &script{block: c.hangs}
				for range 100 {
					s.answers = append(s.answers, fmt.Errorf("%w: no quorum", block.ErrUnavailable))
				}
				api, server := dialInMemory(t, s, c.servers, func(_ context.Context, address string) error {
					if address != "up:1" {
						return net.ErrClosed
					}
					return nil
				})
				if c.dies {
					time.AfterFunc(time.Second, server.Stop)
				}
				ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
				defer cancel()
				if _, err := api.ReadMap(ctx, &metapb.ReadMapRequest{}); !errors.Is(err, block.ErrUnavailable) || !strings.Contains(err.Error(), c.want) {
					t.Error(err)
				}
			})
		})
	}
}

// A refusal is final only after every server has repeated it. Until then, a call that times out
// returns the transient answer, even if a refusal came last.
func TestTimeoutAfterOneRefusalIsTransient(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &script{answers: []error{fmt.Errorf("%w: no quorum", block.ErrUnavailable), channel.Refusal(errors.New("unknown CA"))}}
		api, _ := dialInMemory(t, s, "a:1,b:1", func(context.Context, string) error { return nil })
		ctx, cancel := context.WithTimeout(t.Context(), firstPause/4)
		defer cancel()
		if _, err := api.ReadMap(ctx, &metapb.ReadMapRequest{}); !errors.Is(err, block.ErrUnavailable) || s.made() != "map map" {
			t.Errorf("%v, after calls %q", err, s.made())
		}
	})
}

// A node that is short of CPU may need seconds for a handshake. A call tries the other servers
// meanwhile, and the slow connection still completes.
func TestSlowConnectionCompletes(t *testing.T) {
	for servers, want := range map[string]time.Duration{"slow:1": 6 * time.Second, "slow:1,fast:1": connectTimeout} {
		synctest.Test(t, func(t *testing.T) {
			api, _ := dialInMemory(t, &script{}, servers, func(ctx context.Context, address string) error {
				if address == "slow:1" && !wait.Sleep(ctx, 5*time.Second) {
					return ctx.Err()
				}
				return nil
			})
			ctx, cancel := context.WithTimeout(t.Context(), want+time.Millisecond)
			defer cancel()
			if _, err := api.ReadMap(ctx, &metapb.ReadMapRequest{}); err != nil {
				t.Errorf("%s: %v", servers, err)
			}
		})
	}
}

// A list that can never connect is refused at once. In a list that can, a failed dial is explained.
func TestUnusableAddresses(t *testing.T) {
	const bad = "127.0.0.1:74000"
	if c, err := Dial([]string{bad, "127.0.0.1:"}); !errors.Is(err, block.ErrInvalid) {
		t.Errorf("no valid port: %v", errors.Join(err, c.Close()))
	}
	_, err := dial(t, bad, loopback.Address(t)).Watch(t.Context(), &metapb.WatchRequest{})
	if !errors.Is(err, block.ErrUnavailable) || !strings.Contains(err.Error(), "invalid port") {
		t.Errorf("one valid port: %v", err)
	}
}

func TestALastAttemptThatExpiresKeepsTheCause(t *testing.T) {
	answer := func(cause error) error {
		return metapb.FromStatus(metapb.ToStatus(fmt.Errorf("%w: %w", block.ErrUnavailable, cause)))
	}
	telling, expired := answer(errors.New("node n1 has not confirmed")), answer(context.DeadlineExceeded)
	var f failures
	f.note(nil, telling)
	f.note(nil, expired)
	if got := f.cause(expired); got.Error() != telling.Error() {
		t.Errorf("the cause is %q, want %q", got, telling)
	}
}
