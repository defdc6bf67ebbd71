package socket

import (
	"bytes"
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"os"
	"slices"
	"syscall"
	"testing"
	"testing/iotest"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/tlstest"
)

func securedPair(t *testing.T, dialing, accepting Policy) (client, server *TLSConn) {
	near, far := pair(t)
	e := newGuard(t, accepting).Enter(far)
	accepted := make(chan error, 1)
	go func() {
		stream, err := e.Negotiate()
		server, _ = stream.(*TLSConn)
		accepted <- errors.Join(err, e.Admit())
	}()
	stream, err := Secure(t.Context(), near, dialing)
	testkit.Check(t, errors.Join(err, <-accepted))
	t.Cleanup(func() { stream.Close() })
	return stream.(*TLSConn), server
}

func tlsPair(t *testing.T) (client, server *TLSConn) {
	p := tlstest.New(t, tlstest.Required)
	return securedPair(t, p, p)
}

func sendAndEnd(w interface {
	io.Writer
	CloseWrite() error
}, p []byte) {
	w.Write(p)
	w.CloseWrite()
}

func expect(t *testing.T, r io.Reader, want []byte) {
	t.Helper()
	if got, err := io.ReadAll(r); err != nil || !bytes.Equal(got, want) {
		t.Fatalf("read %d bytes that differ from the %d sent: %v", len(got), len(want), err)
	}
}

func noise(n int) []byte {
	p := make([]byte, n)
	rand.Read(p)
	return p
}

// The client's data directly follows its handshake, in records of growing size.
func TestExchangeWithAnUnbufferedPeer(t *testing.T) {
	p := tlstest.New(t, tlstest.Required)
	near, far := pair(t)
	config, _ := p.ClientTLS()
	client, data := tls.Client(near, config), noise(1<<20)
	go sendAndEnd(client, data)
	server, err := newGuard(t, p).Enter(far).StartTLS()
	testkit.Check(t, err)
	expect(t, iotest.OneByteReader(io.LimitReader(server, 5000)), data[:5000])
	expect(t, server, data[5000:])
	go sendAndEnd(server, data)
	expect(t, client, data)
}

func TestInterruptedWriteContinues(t *testing.T) {
	client, server := tlsPair(t)
	data := noise(24 << 20) // more than the sockets take
	n, err := client.TryWriteBuffers(slices.Collect(slices.Chunk(data, 40_000)))
	if testkit.Check(t, err); n == len(data) {
		t.Fatal("the socket took everything")
	}
	n += client.TryWrite(data[n:])
	go sendAndEnd(client, data[n:])
	expect(t, server, data)
}

func TestPiecesShareRecordsAndOneSystemCall(t *testing.T) {
	client, server := tlsPair(t)
	calls := 0
	client.out.call = func(fd int, p []byte) (int, syscall.Errno) {
		calls++
		return write(fd, p)
	}
	data := noise(2*maxContent + 100)
	_, err := client.WriteBuffers([][]byte{nil, data[:56], data[56 : len(data)-7], {}, data[len(data)-7:]})
	testkit.Check(t, err)
	expect(t, io.LimitReader(server, int64(len(data))), data)
	if want := int64(len(data) + 3*minOverhead); calls != 1 || client.Usage() != want || server.Usage() != want {
		t.Errorf("%d calls sent %d bytes, and %d arrived; want %d", calls, client.Usage(), server.Usage(), want)
	}
	if client.out.buf != nil || server.in.buf != nil {
		t.Error("an idle connection holds a batch")
	}
}

// sealed returns a record that the connection has not sent.
func sealed(c *TLSConn, content string) []byte {
	c.session.Write([]byte(content))
	return c.wire.take()
}

func TestPartialRecordSurvivesATimeout(t *testing.T) {
	client, server := tlsPair(t)
	record, p := sealed(client, "gabion"), make([]byte, 4)
	client.Conn.Write(record[:9])
	if n, err := server.TryRead(p); n != 0 || err != nil {
		t.Fatalf("TryRead: %d, %v", n, err)
	}
	for wait := time.Millisecond; server.Buffered() == 0 || server.in.buf != nil; wait *= 2 {
		if wait > 4*time.Second {
			t.Fatal("the partial record pins a batch")
		}
		server.SetReadDeadline(time.Now().Add(wait))
		if _, err := server.Read(p); !errors.Is(err, os.ErrDeadlineExceeded) {
			t.Fatalf("Read: %v", err)
		}
	}
	server.SetReadDeadline(time.Time{})
	client.Conn.Write(record[9:])
	if _, err := server.Read(p); err != nil || string(p) != "gabi" || server.Buffered() != 2 {
		t.Errorf("read %q with %d bytes left: %v", p, server.Buffered(), err)
	}
}

func TestOutgoingConnectionEndsAtTheKeyLimit(t *testing.T) {
	client, _ := tlsPair(t)
	client.in.total.Store(maxKeyUsage)
	if _, err := client.Write([]byte("x")); !errors.Is(err, errKeyWorn) {
		t.Errorf("Write: %v", err)
	}
}

func TestDetachedKeysOpenTheFirstRecords(t *testing.T) {
	client, server := tlsPair(t)
	if client.State().CipherSuite == tls.TLS_CHACHA20_POLY1305_SHA256 {
		t.Skip("this processor has no AES instructions")
	}
	send, receive := client.Detach()
	for sender, key := range map[*TLSConn]TrafficKey{client: send, server: receive} {
		block, err := aes.NewCipher(key.Key)
		testkit.Check(t, err)
		gcm, err := cipher.NewGCM(block)
		testkit.Check(t, err)
		record := sealed(sender, "gabion")
		_, err = gcm.Open(nil, key.IV, record[headerSize:], record[:headerSize])
		testkit.Check(t, err)
	}
}

// Bytes that the peer did not encrypt give an error, and never data.
func FuzzRecords(f *testing.F) {
	for _, seed := range []string{"\x17", "\x17\x03\x03\x00\x00", "\x15\x03\x03\x00\x02\x01\x00", "\x17\x03\x03\xff\xff"} {
		f.Add([]byte(seed), uint16(0))
		f.Add([]byte(seed), uint16(0xffff))
	}
	f.Fuzz(func(t *testing.T, input []byte, zeros uint16) {
		client, server := tlsPair(t)
		go sendAndEnd(client.Conn.(*Conn), slices.Concat(sealed(client, "gabion"), input, make([]byte, int(zeros)+1)))
		if got, err := io.ReadAll(server); string(got) != "gabion" || err == nil || errors.Is(err, net.ErrClosed) {
			t.Errorf("read %q: %v", got, err)
		}
	})
}
