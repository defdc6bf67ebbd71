package tunnel

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"encoding/binary"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

func newKey(t testing.TB) *Key { return testkit.Must(LoadKey(filepath.Join(t.TempDir(), "key"))) }

// listen serves each connection to a new loopback address.
func listen(t testing.TB, serve func(net.Conn)) string {
	l := testkit.Must(net.Listen("tcp", "127.0.0.1:0"))
	t.Cleanup(func() { l.Close() })
	go func() {
		for c, err := l.Accept(); err == nil; c, err = l.Accept() {
			go func() { defer c.Close(); serve(c) }()
		}
	}()
	return l.Addr().String()
}

func echo(c net.Conn) { io.Copy(c, c) }

// exporter is a gateway that exports the volume "v" to one client.
type exporter struct {
	address     string
	key, client *Key
	links       *Links
}

func newExporter(t testing.TB, server string) exporter {
	l := testkit.Must(net.Listen("tcp", "127.0.0.1:0"))
	e := exporter{l.Addr().String(), newKey(t), newKey(t), new(Links)}
	var serving sync.WaitGroup
	t.Cleanup(serving.Wait)
	serving.Go(func() {
		Gateway{Key: e.key, Log: slog.New(slog.DiscardHandler), Connect: func(volume string, key ed25519.PublicKey) (net.Conn, *Links, error) {
			if volume != "v" {
				return nil, nil, block.ErrUnavailable
			}
			if !key.Equal(e.client.Public) {
				return nil, nil, block.ErrPermission
			}
			c, err := net.Dial("tcp", server)
			return c, e.links, err
		}}.Serve(t.Context(), l)
	})
	return e
}

func (e exporter) dial(ctx context.Context) (net.Conn, error) {
	return e.client.Dial(ctx, e.address, e.key.Public, "v")
}

func newRelay(t testing.TB, ended func()) *Relay {
	r := testkit.Must(Listen(netip.MustParseAddrPort("127.0.0.1:0"), new(Links), ended))
	t.Cleanup(r.Close)
	return r
}

// asKernel connects to a relay from a privileged port.
func asKernel(t testing.TB, r *Relay) net.Conn {
	for port := 1023; port > 600; port-- {
		c, err := net.DialTCP("tcp4", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: port}, r.listener.Addr().(*net.TCPAddr))
		if errors.Is(err, os.ErrPermission) {
			testkit.Unavailable(t, "a privileged port needs root")
		}
		if err == nil {
			t.Cleanup(func() { c.SetLinger(0); c.Close() })
			return c
		}
	}
	t.Fatal("no privileged port is free")
	return nil
}

func expect(t *testing.T, c net.Conn, want string) {
	t.Helper()
	c.SetReadDeadline(time.Now().Add(20 * time.Second))
	got := make([]byte, max(len(want), 1))
	n, err := io.ReadFull(c, got)
	if string(got[:n]) != want || os.IsTimeout(err) {
		t.Fatalf("read %.40q (%v), want %.40q", got[:n], err, want)
	}
}

func TestBothSidesCheckKeys(t *testing.T) {
	e := newExporter(t, listen(t, echo))
	c := testkit.Must(e.dial(t.Context()))
	defer c.Close()
	long := call(1, string(bytes.Repeat([]byte("a record of more than one buffer "), 40000)))
	go io.WriteString(c, long)
	expect(t, c, long)
	nonsense := listen(t, func(c net.Conn) { io.WriteString(c, "HTTP/1.1 200 OK\r\n\r\n") })
	for what, c := range map[string]struct {
		key             *Key
		address, volume string
		gateway         ed25519.PublicKey
		want            error
	}{
		"a stranger":     {newKey(t), e.address, "v", e.key.Public, block.ErrPermission},
		"another volume": {e.client, e.address, "w", e.key.Public, block.ErrUnavailable},
		"an impostor":    {e.client, e.address, "v", newKey(t).Public, block.ErrUnavailable},
		"no key":         {e.client, e.address, "v", nil, block.ErrUnavailable},
		"nonsense":       {e.client, nonsense, "v", e.key.Public, block.ErrUnavailable},
	} {
		if _, err := c.key.Dial(t.Context(), c.address, c.gateway, c.volume); !errors.Is(err, c.want) {
			t.Errorf("%s: %v", what, err)
		}
	}
}

func TestKeyOutlivesTheProcess(t *testing.T) {
	path := filepath.Join(t.TempDir(), "key")
	testkit.Check(t, os.WriteFile(path, []byte("damaged"), 0o600))
	if first := testkit.Must(LoadKey(path)); !first.Public.Equal(testkit.Must(LoadKey(path)).Public) {
		t.Error("the key has changed")
	}
}

func TestRelayHoldsRequestsForAServer(t *testing.T) {
	ended := make(chan struct{}, 2)
	r := newRelay(t, func() { ended <- struct{}{} })
	kernel := asKernel(t, r)
	io.WriteString(kernel, call(1, "early"))
	testkit.Eventually(t, 20*time.Second, "waiting", func() bool { return errors.Is(r.Status().Cause, errNoExporter) })
	e := newExporter(t, listen(t, echo))
	r.Route("first", e.dial)
	expect(t, kernel, call(1, "early"))
	if s := r.Status(); s.Waiting != 0 || !s.Connected {
		t.Errorf("%+v", s)
	}
	pod := testkit.Must(net.Dial("tcp", r.listener.Addr().String()))
	defer pod.Close()
	expect(t, pod, "")
	r.Route("first", nil)
	io.WriteString(kernel, call(2, "same route"))
	expect(t, kernel, call(2, "same route"))
	r.Route("second", e.dial)
	expect(t, kernel, "")
	<-ended
}

func words(list ...uint32) []byte { return testkit.Must(binary.Append(nil, binary.BigEndian, list)) }

func TestAbandonedRelayFailsCalls(t *testing.T) {
	const last = 1 << 31
	r := newRelay(t, func() {})
	kernel := asKernel(t, r)
	kernel.Write(slices.Concat(words(8, 7, 0, last|4, 99), words(last|8, 8, 1), words(last|12, 9, 0, 99)))
	r.Abandon()
	r.Route("late", nil)
	expect(t, kernel, string(words(last|24, 7, 1, 0, 0, 0, 5, last|24, 9, 1, 0, 0, 0, 5)))
}

func FuzzRefuse(f *testing.F) {
	f.Add(words(1<<31|8, 1, 0, 1<<31|4, 1, 0))
	f.Fuzz(func(t *testing.T, calls []byte) {
		var replies bytes.Buffer
		refuse(struct {
			io.Reader
			io.Writer
		}{bytes.NewReader(calls), &replies})
		if replies.Len()%28 != 0 || replies.Len()/28 > len(calls)/12 {
			t.Errorf("%d bytes answer %d", replies.Len(), len(calls))
		}
	})
}

// BenchmarkTunnel sends requests of 1 MiB to a server that discards them.
func BenchmarkTunnel(b *testing.B) {
	server := listen(b, func(c net.Conn) {
		io.CopyBuffer(struct{ io.Writer }{io.Discard}, struct{ io.Reader }{c}, make([]byte, 1<<20))
	})
	through := func(dial Dialer) net.Conn {
		r := newRelay(b, func() {})
		r.Route("route", dial)
		return asKernel(b, r)
	}
	local := func(context.Context) (net.Conn, error) { return net.Dial("tcp", server) }
	for _, path := range []struct {
		name string
		c    net.Conn
	}{{"direct", testkit.Must(local(b.Context()))}, {"local", through(local)}, {"remote", through(newExporter(b, server).dial)}} {
		b.Run(path.name, func(b *testing.B) {
			request := []byte(call(1, string(make([]byte, 1<<20))))
			b.SetBytes(int64(len(request)))
			for b.Loop() {
				testkit.Must(path.c.Write(request))
			}
		})
		path.c.Close()
	}
}
