package link

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io"
	"net"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// frame is a request as it is sent.
func frame(r request, payload []byte) []byte {
	p := make([]byte, requestSize)
	r.put(p, payload)
	return append(p, payload...)
}

// raw is a connection past the handshake, spoken by hand.
func raw(tb testing.TB, addr string) net.Conn {
	conn, err := net.Dial("tcp", addr)
	testkit.Check(tb, err)
	err = greet(conn, hello)
	testkit.Check(tb, err)
	tb.Cleanup(func() { _ = conn.Close() })
	return conn
}

// A server closes a connection that violates the protocol, and keeps serving.
func TestHostileClients(t *testing.T) {
	m := newReplica()
	m.gate = make(chan struct{})
	defer close(m.gate)
	addr := listen(t, server(t, m))
	write := request{op: opWrite, cookie: 1, generation: 1, length: 512}
	damaged := frame(write, make([]byte, 512))
	damaged[requestSize+100] = 1
	for name, p := range map[string][]byte{
		"noise":             bytes.Repeat([]byte("noise"), 100),
		"damaged payload":   damaged,
		"no cookie":         frame(request{op: opSync}, nil),
		"no checksum":       frame(request{op: opWrite, flags: flagSecured, cookie: 1, length: 1}, []byte{1}),
		"unknown":           frame(request{op: opEnd, cookie: 1}, nil),
		"beyond any volume": frame(request{op: opTrim, cookie: 1, offset: block.MaxVolumeSize, length: 1}, nil),
		"negative":          frame(request{op: opTrim, cookie: 1, offset: -1 << 40, length: 1 << 41}, nil),
		"endless read":      frame(request{op: opRead, cookie: 1, length: block.MaxPayload + 1}, nil),
		"endless digest":    frame(request{op: opDigest, cookie: 1, length: maxDigest + 1}, nil),
		"odd runs":          frame(request{op: opAllocate, cookie: 1}, []byte{1, 2, 3}),
		"more than all":     frame(request{op: opSettle, cookie: 1, number: 2}, []byte{1, 0, 0, 0}),
		"a name and no id":  frame(request{op: opStartClone, flags: flagDescribed, cookie: 1, offset: 4}, make([]byte, 16)),
		"no description":    frame(request{op: opStartClone, cookie: 1}, make([]byte, 20)),
		"no stamp":          frame(request{op: opSeal, cookie: 1}, make([]byte, 4)),
		"a long name":       frame(request{op: opStartClone, flags: flagDescribed, cookie: 1, offset: maxName + 4}, make([]byte, 16+maxName+8)),
		"a short id":        frame(request{op: opAbortClone, cookie: 1}, make([]byte, 15)),
		"unbound channel":   frame(request{op: opSync, cookie: 1, channel: 1}, nil),
		"long on a channel": frame(request{op: opWrite, cookie: 1, channel: 1, length: 2 * smallSize}, make([]byte, 2*smallSize)),
		"a short link name": frame(request{op: opName, cookie: 1}, make([]byte, 15)),
		"sync of no write":  frame(request{op: opChainedSync, cookie: 1}, nil),
		"write of no sync":  bytes.Repeat(frame(request{op: opWrite, flags: flagSyncFollows, cookie: 1, length: 1}, []byte{1}), 2),
		"sync of another generation": append(
			frame(request{op: opWrite, flags: flagSyncFollows, cookie: 1, generation: 1, length: 1}, []byte{1}),
			frame(request{op: opChainedSync, cookie: 2, generation: 9}, nil)...),
		"beyond the window": bytes.Repeat(frame(request{op: opSync, cookie: 1}, nil), maxRequests+1),
		"too many bytes":    bytes.Repeat(frame(request{op: opRead, cookie: 1, length: block.MaxPayload}, nil), 3),
	} {
		conn := raw(t, addr)
		_, _ = conn.Write(p)
		got, _ := io.ReadAll(conn) // it ends at the close or at a reset
		// The server cancels the requests that it has admitted just before it closes the socket.
		if len(got) > 0 && !bytes.HasPrefix(got[min(replySize, len(got)):], []byte(block.ErrUnavailable.Error())) {
			t.Errorf("%s: answered with %q", name, got)
		}
	}
	for _, p := range [][]byte{nil, []byte("GET / HTTP/1.1\r\nHost: x\r\n\r\n"), append([]byte(magic), bytes.Repeat([]byte{0xff}, 16)...)} {
		conn, err := net.Dial("tcp", addr)
		testkit.Check(t, err)
		_, _ = conn.Write(p)
		_ = conn.(*net.TCPConn).CloseWrite()
		_, _ = io.Copy(io.Discard, conn)
		_ = conn.Close()
	}
	c, err := new(Dialer).Dial(t.Context(), addr, hello)
	testkit.Check(t, err)
	testkit.Check(t, c.Grow(t.Context(), 1, 4096))
	c.Close()
}

// A client closes the connection after an invalid reply, and completes each request once.
func TestHostileServers(t *testing.T) {
	good := func(r reply, payload []byte) []byte {
		p := make([]byte, replySize)
		r.put(p, payload)
		return append(p, payload...)
	}
	data := make([]byte, 4096)
	for name, script := range map[string]func(cookie uint64) []byte{
		"noise":            func(uint64) []byte { return bytes.Repeat([]byte("noise"), 100) },
		"another cookie":   func(c uint64) []byte { return good(reply{cookie: c + 1}, data) },
		"short":            func(c uint64) []byte { return good(reply{cookie: c}, data[:512]) },
		"long":             func(c uint64) []byte { return good(reply{cookie: c}, append(data, 1)) },
		"long text":        func(c uint64) []byte { return good(reply{cookie: c, status: 1}, make([]byte, maxText+1)) },
		"data with a ping": func(uint64) []byte { return good(reply{}, data) },
		"damaged": func(c uint64) []byte {
			p := good(reply{cookie: c}, data)
			p[len(p)-1] = 1
			return p
		},
		"end in the middle": func(c uint64) []byte { return good(reply{cookie: c}, data)[:1000] },
		"twice": func(c uint64) []byte {
			return append(good(reply{cookie: c, status: 1}, nil), good(reply{cookie: c, status: 1}, nil)...)
		},
	} {
		t.Run(name, func(t *testing.T) {
			a, b := net.Pipe()
			go func() {
				_, _ = receive(b)
				_ = answer(b, nil)
				p := make([]byte, requestSize)
				_, _ = io.ReadFull(b, p)
				r, _, _ := decodeRequest(p)
				_, _ = b.Write(script(r.cookie))
				_ = b.Close()
			}()
			c, err := new(Dialer).Connect(context.Background(), a, hello)
			testkit.Check(t, err)
			done := newPosted()
			c.start(&block.IO{Op: block.OpRead, Generation: 1, Length: 4096, Data: make([]byte, 4096)}, done)
			err = <-done.wake
			want := block.ErrUnavailable
			if name == "twice" {
				want = block.ErrStale // the first was good
			}
			if !errors.Is(err, want) || errors.Is(err, block.ErrCorrupt) {
				t.Errorf("the read ended with %v", err)
			}
			c.Close()
			if done.told != 1 {
				t.Errorf("completed %d times", done.told)
			}
		})
	}
}

// flipping is a connection that changes one bit at one place of what is written.
type flipping struct {
	net.Conn
	at int
}

func (f *flipping) Write(p []byte) (int, error) {
	if f.at >= 0 && f.at < len(p) {
		p = bytes.Clone(p)
		p[f.at] ^= 4
	}
	f.at -= len(p)
	return f.Conn.Write(p)
}

// A corrupt frame never changes the replica or is accepted as a reply, wherever the damage is.
func TestDamagedFrames(t *testing.T) {
	m := newReplica()
	s := server(t, m)
	p := bytes.Repeat([]byte{7}, 64)
	for at := range requestSize + len(p) {
		a, b := net.Pipe()
		s.accept(b)
		f := &flipping{Conn: a, at: -1}
		c, err := new(Dialer).Connect(context.Background(), f, hello)
		testkit.Check(t, err)
		f.at = at
		if err := c.Write(&block.IO{Op: block.OpWrite, Generation: 1, Length: 64, Data: p}); !errors.Is(err, block.ErrUnavailable) {
			t.Fatalf("damage at %d: %v", at, err)
		}
		c.Close()
	}
	if !bytes.Equal(m.data[:64], make([]byte, 64)) {
		t.Error("the copy was changed")
	}
	for at := range replySize + len(p) {
		a, b := net.Pipe()
		f := &flipping{Conn: b, at: -1}
		s.accept(f)
		c, err := new(Dialer).Connect(context.Background(), a, hello)
		testkit.Check(t, err)
		f.at = at
		if err := c.Read(1, make([]byte, 64), 0); !errors.Is(err, block.ErrUnavailable) {
			t.Fatalf("damage at %d: %v", at, err)
		}
		c.Close()
	}
}

// FuzzServer sends a server anything after a good hello.
func FuzzServer(f *testing.F) {
	f.Add(frame(request{op: opWrite, cookie: 1, generation: 1, length: 512}, make([]byte, 512)))
	f.Add(frame(request{op: opPing}, nil))
	for op := opPing; op < opEnd; op++ {
		f.Add(frame(request{op: op, cookie: uint64(op), generation: 1, number: 3, length: 4096}, nil))
	}
	f.Add(append(frame(request{op: opWrite, flags: flagSyncFollows, cookie: 1, generation: 1, length: 1}, []byte{1}),
		frame(request{op: opChainedSync, cookie: 2, generation: 1}, nil)...))
	name := make([]byte, len(linkName{}))
	f.Add(slices.Concat(frame(request{op: opName, cookie: 1}, name), frame(request{op: opBind, cookie: 2, number: 1}, name),
		frame(request{op: opRead, cookie: 3, channel: 1, generation: 1, length: 512}, nil)))
	clone := block.Clone{Name: "copy", ExtentGroups: []block.GroupIndex{0, 7}}
	f.Add(frame(request{op: opStartClone, flags: flagDescribed, cookie: 1, generation: 1, offset: 4, length: 4096}, putClone(clone)))
	clone.Baselines = []block.VolumeID{clone.Volume}
	f.Add(frame(request{op: opStartClone, flags: flagDescribed | flagBaselines, cookie: 1, generation: 1, offset: 4, length: 4096}, putClone(clone)))
	f.Add(frame(request{op: opFinishClone, cookie: 1, generation: 1}, make([]byte, volumeSize)))
	f.Add(frame(request{op: opResolve, cookie: 1, generation: 1}, encode([]block.Verdict{{Kind: block.Save, Offset: 4096}})))
	f.Add(frame(request{op: opOffer, cookie: 1, generation: 1, length: 4096}, putOffer(make([]byte, 4096), 7)))
	f.Add(frame(request{op: opFill, cookie: 1, generation: 1, length: 8192}, encode([]uint64{2, 0, 0, 0})))
	f.Fuzz(func(t *testing.T, p []byte) {
		for at := 0; at+requestSize <= len(p); { // so that the fuzzer need not guess checksums
			q := p[at:]
			le.PutUint32(q[4:], le.Uint32(q[4:])%uint32(len(q)-requestSize+1))
			n := int(le.Uint32(q[4:]))
			le.PutUint32(q[48:], checksum(q[requestSize:requestSize+n]))
			le.PutUint32(q[52:], checksum(q[:52]))
			at += requestSize + n
		}
		m := &memReplica{data: make([]byte, 64<<10), sealed: 1}
		s := server(t, m)
		a, b := net.Pipe()
		s.accept(b)
		err := greet(a, hello)
		testkit.Check(t, err)
		go func() { _, _ = io.Copy(io.Discard, a) }()
		_, _ = a.Write(p)
		_ = a.Close()
		testkit.Check(t, s.Shutdown(context.Background()))
		if m.credits != 0 {
			t.Errorf("%d credits are left", m.credits)
		}
	})
}

// FuzzReply sends a client anything in answer to a call.
func FuzzReply(f *testing.F) {
	f.Add([]byte{}, uint8(opDirtyExtents))
	f.Add(make([]byte, sealedSize+stampSize), uint8(opSeal))
	f.Add(putSealed(block.Sealed{Lost: []block.ExtentIndex{1, 2}, Unsettled: []block.GroupIndex{3}}), uint8(opSeal))
	f.Fuzz(func(t *testing.T, p []byte, op uint8) {
		switch opcode(op) {
		case opSeal:
			if s, err := decodeSealed(p); err == nil && len(putSealed(s)) != len(p) {
				t.Error("not the same")
			}
			if s, err := decodeSealed(p); err == nil && !bytes.HasSuffix(p, le.AppendUint64(nil, uint64(s.Stamp))) {
				t.Error("not the same stamp")
			}
		case opDirtyExtents:
			if dirty, err := decodeDirtyExtents(p); err == nil && !bytes.Equal(encode(dirty), p) {
				t.Error("not the same")
			}
		case opStatus:
			_, _ = decodeStatus(p, nil)
		case opFill, opOffer:
			_, _ = decodeBlockSet(p, block.MaxFill/2)
		case opDigest:
			_ = decode(p, make([]uint64, len(p)/8))
		}
	})
}

func TestServerAcceptsOnlyClientsWithItsVersion(t *testing.T) {
	text := testkit.Must(json.Marshal(hello))
	for _, c := range []struct {
		oldest, newest uint16
		want           error
	}{
		{1, 9, nil}, // release 0.5.0
		{9, 10, nil},
		{1, 8, block.ErrUnsupported},
		{10, 10, block.ErrUnsupported},
	} {
		a, b := net.Pipe()
		server(t, newReplica()).accept(b)
		testkit.Check(t, greeting{newest: c.newest, oldest: c.oldest, payload: text}.send(a))
		g := testkit.Must(receive(a))
		if err := errorOf(g.status, g.payload); !errors.Is(err, c.want) || g.newest != 9 || g.oldest != 9 {
			t.Errorf("versions %d to %d: answered with version %d and %v", c.oldest, c.newest, g.newest, err)
		}
		_ = a.Close()
	}
}

func TestClientRefusesAnOlderServer(t *testing.T) {
	a, b := net.Pipe()
	go func() {
		_, _ = receive(b)
		_ = greeting{newest: 8, oldest: 8}.send(b)
	}()
	if _, err := new(Dialer).Connect(t.Context(), a, hello); !errors.Is(err, block.ErrFormat) {
		t.Error(err)
	}
}
