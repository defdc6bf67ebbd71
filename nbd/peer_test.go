package nbd_test

import (
	"crypto/tls"
	"encoding/binary"
	"io"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/tlstest"
	"github.com/gabion-storage/gabion/nbd/wire"
	"github.com/pojntfx/go-nbd/pkg/protocol"
)

// peer is a client of volume v in the transmission phase that sends and reads what a test says, and nothing by itself.
type peer struct {
	t          testing.TB
	nc         net.Conn
	structured bool
}

type reply struct {
	cookie uint64
	errno  uint32
	data   []byte // of a READ, or the descriptors of a BLOCK_STATUS
}

const acknowledged = protocol.NEGOTIATION_TYPE_REPLY_ACK

// handshakeBytes is what a client says to open name, from its flags on.
func handshakeBytes(name string, structured bool) []byte {
	p := binary.BigEndian.AppendUint32(nil, 3)
	if structured {
		p = append(p, optionBytes(wire.OptStructuredReply, nil)...)
		p = append(p, optionBytes(wire.OptSetMetaContext, allocationQuery(name))...)
	}
	return append(p, optionBytes(protocol.NEGOTIATION_ID_OPTION_GO, append(sized(name), 0, 0))...)
}

func optionBytes(id uint32, data []byte) []byte {
	return append(binary.BigEndian.AppendUint32([]byte("IHAVEOPT"), id), sized(string(data))...)
}

func allocationQuery(name string) []byte {
	return append(binary.BigEndian.AppendUint32(sized(name), 1), sized(wire.Allocation)...)
}

func sized(s string) []byte { return append(binary.BigEndian.AppendUint32(nil, uint32(len(s))), s...) }

// enter opens volume v over the UNIX socket, or over TLS if the server requires it.
func (s *served) enter(t testing.TB, structured bool) *peer {
	t.Helper()
	if s.tls != nil {
		return s.enterTCP(t, structured)
	}
	return enter(t, "unix", s.unix, "v", structured)
}

func (s *served) enterTCP(t testing.TB, structured bool) *peer {
	t.Helper()
	p := greeted(t, "tcp", s.tcp)
	if s.tls != nil {
		p.startTLS(tlstest.Node)
	}
	return p.open("v", structured)
}

func enter(t testing.TB, network, at, name string, structured bool) *peer {
	t.Helper()
	return greeted(t, network, at).open(name, structured)
}

// clientFlagsSize is the length of the part of handshakeBytes that precedes the options.
const clientFlagsSize = 4

// greeted returns a peer that is about to send its first option.
func greeted(t testing.TB, network, at string) *peer {
	t.Helper()
	nc, err := net.Dial(network, at)
	testkit.Check(t, err)
	p := &peer{t: t, nc: nc}
	p.greet()
	return p
}

func (p *peer) greet() {
	p.t.Helper()
	_ = p.nc.SetDeadline(time.Now().Add(30 * time.Second))
	_, err := p.nc.Write(handshakeBytes("", false)[:clientFlagsSize])
	testkit.Check(p.t, err)
	p.read(18)
}

func (p *peer) open(name string, structured bool) *peer {
	p.t.Helper()
	_, err := p.nc.Write(handshakeBytes(name, structured)[clientFlagsSize:])
	testkit.Check(p.t, err)
	if p.structured = structured; structured {
		p.outcome(acknowledged, "")
		p.outcome(acknowledged, "")
	}
	p.outcome(acknowledged, "")
	return p
}

// option sends an option and checks its outcome.
func (p *peer) option(id uint32, data []byte, code uint32, text string) {
	p.t.Helper()
	_, err := p.nc.Write(optionBytes(id, data))
	testkit.Check(p.t, err)
	p.outcome(code, text)
}

// outcome reads an option's replies. The last must have the code and contain the text.
func (p *peer) outcome(code uint32, text string) {
	p.t.Helper()
	for {
		h := p.read(20)
		kind, data := binary.BigEndian.Uint32(h[12:]), p.read(int(binary.BigEndian.Uint32(h[16:])))
		switch {
		case kind == code && strings.Contains(string(data), text):
			return
		case kind == acknowledged || kind&wire.RepErr != 0:
			p.t.Fatalf("reply %#x %q, want %#x %q", kind, data, code, text)
		}
	}
}

func (p *peer) startTLS(role string) {
	p.t.Helper()
	p.option(wire.OptStartTLS, nil, acknowledged, "")
	config := tlstest.Config(p.t, role)
	config.DynamicRecordSizingDisabled = true
	p.nc = tls.Client(p.nc, config)
}

// socket returns the connection beneath TLS.
func (p *peer) socket() net.Conn {
	if secured, ok := p.nc.(*tls.Conn); ok {
		return secured.NetConn()
	}
	return p.nc
}

// hangUp sends a FIN, like a kernel device, which sends no TLS alert.
func (p *peer) hangUp() {
	testkit.Check(p.t, p.socket().(interface{ CloseWrite() error }).CloseWrite())
}

func (p *peer) read(n int) []byte {
	p.t.Helper()
	b := make([]byte, n)
	if _, err := io.ReadFull(p.nc, b); err != nil {
		p.t.Fatalf("reading a reply: %v", err)
	}
	return b
}

func (p *peer) close() { _ = p.socket().Close() }

// reset closes so that the server sees RST.
func (p *peer) reset() {
	if tcp, ok := p.socket().(*net.TCPConn); ok {
		_ = tcp.SetLinger(0)
	}
	_ = p.socket().Close()
}

func (p *peer) send(r wire.Request, payload []byte) {
	p.t.Helper()
	_, err := p.nc.Write(append(r.Append(nil), payload...))
	testkit.Check(p.t, err)
}

func (p *peer) write(cookie, offset uint64, payload []byte) {
	p.t.Helper()
	p.send(wire.Request{Command: 1, Cookie: cookie, Offset: offset, Length: uint32(len(payload))}, payload)
}

// closed waits for the server's end of stream, throwing replies away, and returns how many bytes came before.
func (p *peer) closed() int64 {
	p.t.Helper()
	n, err := io.Copy(io.Discard, p.nc)
	if err != nil && ending(err) != "closed" {
		p.t.Fatalf("waiting for the server to close: %v", err)
	}
	return n
}

// reply reads one reply that carries no data.
func (p *peer) reply() reply { return p.replyTo(0) }

// replyTo reads one reply; length is what a successful READ has to bring.
func (p *peer) replyTo(length int) reply {
	p.t.Helper()
	be := binary.BigEndian
	if h := p.read(4); be.Uint32(h) == protocol.TRANSMISSION_MAGIC_REPLY {
		h = p.read(12)
		r := reply{errno: be.Uint32(h), cookie: be.Uint64(h[4:])}
		if r.errno == 0 && !p.structured {
			r.data = p.read(length)
		}
		return r
	}
	h := p.read(16)
	r := reply{cookie: be.Uint64(h[4:])}
	body := p.read(int(be.Uint32(h[12:])))
	switch be.Uint16(h[2:]) {
	case wire.ChunkError:
		r.errno = be.Uint32(body)
	case wire.ChunkOffsetData:
		r.data = body[8:]
	case wire.ChunkStatus:
		r.data = body[4:]
	}
	return r
}
