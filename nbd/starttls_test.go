package nbd_test

import (
	"bytes"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/tlstest"
	"github.com/gabion-storage/gabion/nbd"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/nbd/internal/relaywire"
	"github.com/gabion-storage/gabion/nbd/wire"
	"github.com/pojntfx/go-nbd/pkg/protocol"
)

func (s *served) target(t testing.TB, role string) client.Target {
	return client.Target{Network: "tcp", Address: s.tcp, Export: "v", TLS: socket.Fixed(tlstest.Config(t, role))}
}

func (s *served) greet(t *testing.T) *peer {
	p := greeted(t, "tcp", s.tcp)
	t.Cleanup(p.close)
	return p
}

func TestTLSB168RequiredBeforeEveryOption(t *testing.T) {
	s := serve(t, nil)
	p := s.greet(t)
	for _, id := range []uint32{3, 6, 7, 8, 9, 10, 11, 99, relaywire.OptNoResend, wire.OptRelay} {
		for _, data := range [][]byte{nil, append(sized("v"), 0, 0), make([]byte, 20<<10)} {
			p.option(id, data, wire.RepErrTLS, "TLS is required; connect with the nbds:// URI")
		}
	}
	s.greet(t).option(protocol.NEGOTIATION_ID_OPTION_ABORT, nil, acknowledged, "")
	legacy := s.greet(t)
	legacy.nc.Write(optionBytes(wire.OptExportName, []byte("v")))
	if n, calls := legacy.closed(), s.exports.Calls.Load(); n != 0 || calls != 0 {
		t.Errorf("EXPORT_NAME got %d bytes, and Exports %d calls", n, calls)
	}

	p.option(wire.OptStartTLS, []byte{0}, wire.RepErrInvalid, "takes no data")
	p.startTLS(tlstest.Node)
	p.option(wire.OptStartTLS, nil, wire.RepErrInvalid, "already uses TLS")
	p.option(protocol.NEGOTIATION_ID_OPTION_GO, nil, wire.RepErrInvalid, "inconsistent")
	p.open("v", true)
	enter(t, "unix", s.unix, "v", false).close()
}

func TestTLSNeedsFixedNewstyle(t *testing.T) {
	nc, err := net.Dial("tcp", serve(t, nil).tcp)
	testkit.Check(t, err)
	p := &peer{t: t, nc: nc}
	defer p.close()
	testkit.Check(t, nc.SetDeadline(time.Now().Add(time.Minute)))
	_, err = nc.Write(make([]byte, clientFlagsSize))
	testkit.Check(t, err)
	p.read(18)
	p.option(wire.OptStartTLS, nil, wire.RepErrInvalid, "C_FIXED_NEWSTYLE")
	p.option(protocol.NEGOTIATION_ID_OPTION_LIST, nil, wire.RepErrTLS, "TLS is required")
}

func TestTLSB168EarlierOptionsAreForgotten(t *testing.T) {
	s := serve(t, func(c *nbd.Config, s *served) {
		s.tls.Set(tlstest.Optional)
		c.Exports = wrapped{s.exports, func(d block.Device, stream block.Stream) block.Device {
			attempt := stream.NextAttempt().Number
			if stream.Relayed() || !stream.RemoteAddr().(*net.TCPAddr).IP.IsLoopback() || attempt != 1 {
				t.Errorf("relayed %t, from %v, attempt %d", stream.Relayed(), stream.RemoteAddr(), attempt)
			}
			return d
		}}
	})
	for _, structured := range []bool{false, true} {
		p := s.greet(t)
		p.option(wire.OptRelay, []byte("192.0.2.7"), acknowledged, "")
		p.option(relaywire.OptNoResend, nil, acknowledged, "")
		p.option(wire.OptStructuredReply, nil, acknowledged, "")
		p.option(wire.OptSetMetaContext, allocationQuery("v"), acknowledged, "")
		p.startTLS(tlstest.Node)
		if structured {
			p.option(wire.OptStructuredReply, nil, acknowledged, "")
		} else {
			p.option(wire.OptListMetaContext, allocationQuery("v"), wire.RepErrInvalid, "structured replies must be")
		}
		p.open("v", false).send(wire.Request{Command: wire.CmdBlockStatus, Length: 4096}, nil)
		if r := p.reply(); r.errno != wire.EINVAL {
			t.Errorf("BLOCK_STATUS without a context: errno %d", r.errno)
		}
	}
}

func TestTLSB168PipelinedPlaintextEndsTheConnection(t *testing.T) {
	s := serve(t, nil)
	s.tls.Set(tlstest.Optional)
	p := s.greet(t)
	p.nc.Write(append(optionBytes(wire.OptStartTLS, nil), handshakeBytes("v", false)[clientFlagsSize:]...))
	p.outcome(acknowledged, "")
	if err := tls.Client(p.nc, tlstest.Config(t, tlstest.Node)).Handshake(); err == nil || s.exports.Calls.Load() != 0 {
		t.Errorf("handshake: %v; Exports got %d calls", err, s.exports.Calls.Load())
	}
}

func TestTLSB168ClientReportsRefusalsAsTemporary(t *testing.T) {
	s := serve(t, nil)
	distrustful := tlstest.Config(t, tlstest.Node)
	distrustful.VerifyConnection = func(tls.ConnectionState) error { return block.ErrNotFound }
	for text, c := range map[string]struct {
		mode   tlstest.Mode
		config *tls.Config
	}{
		"does not support TLS": {tlstest.Off, tlstest.Config(t, tlstest.Node)},
		"TLS is required":      {tlstest.Required, nil},
		"no certificate":       {tlstest.Optional, &tls.Config{InsecureSkipVerify: true}},
		"wrong role":           {tlstest.PlainNBD, tlstest.Config(t, "read-only")},
		"revoked":              {tlstest.Revoked, tlstest.Config(t, tlstest.Node)},
		"TLS handshake":        {tlstest.Optional, distrustful},
	} {
		s.tls.Set(c.mode)
		target := client.Target{Network: "tcp", Address: s.tcp, Export: "v", TLS: socket.Fixed(c.config)}
		_, err := client.Dial(t.Context(), target, client.Config{})
		if !errors.Is(err, block.ErrUnavailable) || errors.Is(err, block.ErrNotFound) || !strings.Contains(err.Error(), text) {
			t.Errorf("%s: %v", text, err)
		}
	}
	if calls := s.exports.Calls.Load(); calls != 0 {
		t.Errorf("Exports got %d calls", calls)
	}
}

func TestTLSOnlyServersRelay(t *testing.T) {
	s := serve(t, nil)
	s.tls.Set(tlstest.PlainNBD)
	s.greet(t).open("v", false)
	s.greet(t).option(wire.OptRelay, nil, wire.RepErrTLS, "TLS is required")
	local := greeted(t, "unix", s.unix)
	defer local.close()
	local.option(wire.OptRelay, nil, wire.RepErrTLS, "TLS is required")

	s.tls.Set(tlstest.Optional)
	for role, code := range map[string]uint32{tlstest.Node: wire.RepErrPlatform, tlstest.Server: acknowledged} {
		p := s.greet(t)
		p.startTLS(role)
		p.option(wire.OptRelay, nil, code, "")
	}
}

func TestTLSPolicyClosesEstablishedConnections(t *testing.T) {
	s := serve(t, nil)
	s.tls.Set(tlstest.Optional)
	plain, secured := s.greet(t).open("v", false), s.enter(t, false)
	defer secured.close()
	s.tls.Set(tlstest.Required)
	plain.closed()
	secured.write(1, 0, block4k(1))
	secured.reply()
	s.tls.Set(tlstest.Revoked)
	secured.closed()
	if n := s.volume.Streams(); n != 0 {
		t.Errorf("%d Devices are open after the FIN", n)
	}
}

func TestTLSFollowOutlastsARefusal(t *testing.T) {
	s := serve(t, nil)
	c, err := client.Follow(t.Context(), []client.Target{s.target(t, tlstest.Node)}, client.Config{})
	testkit.Check(t, err)
	defer c.Close()
	s.tls.Set(tlstest.Revoked)
	testkit.Eventually(t, 20*time.Second, "the end of the session", func() bool { return s.volume.Streams() == 0 })
	done := make(chan *client.Call, 1)
	c.Start(&client.Call{Op: block.OpFlush, Done: done})
	testkit.Eventually(t, 20*time.Second, "refused reconnections", func() bool { return s.clientGuard.Refusals() > 2 })
	s.tls.Set(tlstest.Required)
	testkit.Check(t, (<-done).Err)
}

// Handshakes that stall displace neither established clients nor a slow one from another host.
func TestTLSStalledHandshakes(t *testing.T) {
	s := serve(t, func(c *nbd.Config, _ *served) { c.MaxHandshakes = 8 })
	established := s.enter(t, false)
	defer established.close()
	slow, err := (&net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, 2)}}).Dial("tcp", s.tcp)
	testkit.Check(t, err)
	defer slow.Close()
	for range 40 {
		s.greet(t).option(wire.OptStartTLS, nil, acknowledged, "")
	}
	s.enter(t, false).close()
	p := &peer{t: t, nc: slow}
	p.greet()
	p.startTLS(tlstest.Node)
	p.open("v", false)
	established.write(1, 0, block4k(1))
	established.reply()
}

func TestTLSHandshakeTimeout(t *testing.T) {
	s := serve(t, func(c *nbd.Config, _ *served) { c.HandshakeTimeout = 200 * time.Millisecond })
	p := s.greet(t)
	p.nc.SetDeadline(time.Now().Add(8 * time.Second))
	p.nc.Write(optionBytes(wire.OptStartTLS, nil))
	p.closed()
}

// recorded is a connection that keeps what it receives.
type recorded struct {
	net.Conn
	received bytes.Buffer
}

func (r *recorded) Read(p []byte) (int, error) { return io.TeeReader(r.Conn, &r.received).Read(p) }

// Kernel TLS fails on any record that is not data. The sizes show that there is none, although the
// client asks for tickets, and that a batch of replies shares one record.
func TestTLSSendsOnlyDataUntilDisconnect(t *testing.T) {
	const overhead, depth = 22, 32
	p := serve(t, nil).greet(t)
	p.option(wire.OptStartTLS, nil, acknowledged, "")
	config, raw := tlstest.Config(t, tlstest.Node), &recorded{Conn: p.nc}
	config.DynamicRecordSizingDisabled = true
	config.ClientSessionCache = tls.NewLRUClientSessionCache(1)
	secured := tls.Client(raw, config)
	testkit.Check(t, secured.Handshake())
	p.nc = secured
	raw.received.Reset()
	expectRecord := func(what string, size int) {
		if got := raw.received.Len(); got != size+overhead {
			t.Errorf("%s took %d bytes, want %d", what, got, size+overhead)
		}
		raw.received.Reset()
	}
	p.open("v", false)
	expectRecord("the reply to GO", 32+34+20)
	p.nc.Write(bytes.Repeat(wire.Request{Command: wire.CmdFlush}.Append(nil), depth))
	p.read(depth * wire.SimpleReplySize)
	expectRecord("the replies", depth*wire.SimpleReplySize)
	p.send(wire.Request{Command: protocol.TRANSMISSION_TYPE_REQUEST_DISC}, nil)
	p.closed()
	expectRecord("the closing alert", 2)
}
