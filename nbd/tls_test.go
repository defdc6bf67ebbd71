package nbd_test

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/tlstest"
	"github.com/gabion-storage/gabion/nbd"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/nbd/wire"
	"github.com/pojntfx/go-nbd/pkg/protocol"
)

// The tests that depend on the state of the socket also pass over TLS.
func TestTLSTransmission(t *testing.T) {
	t.Run("own client", TestOwnClient)
	t.Run("H01 parked write", TestH01ParkedWriteAndItsResend)
	t.Run("H02 stopped process", TestH02BytesParsedLateAfterAStop)
	t.Run("H02 held-up reader", TestH02BytesParsedLateByAHeldUpReader)
	t.Run("H02 want of memory", TestH02BytesParsedLateForWantOfMemory)
	t.Run("H03 closing", TestH03ClosingDropsWhatWasNotSent)
	t.Run("H98 silence", TestH98SilencePermitsNoResend)
	t.Run("H98 hidden hang-up", TestH98HiddenHangUpPermitsNoResend)
	t.Run("probes", TestProbesBeginAnyReply)
	t.Run("pause", TestPlainClientOutlivesAPause)
	t.Run("dropped requests", TestDroppedRequests)
	t.Run("stalled payload", TestStalledPayload)
	t.Run("handover", TestMovesUnderLoad)
	t.Run("end during a handover", TestEndDuringAMove)
}

// A partial record counts as an unfinished request, and a damaged one ends the connection.
func TestTLSBadRecords(t *testing.T) {
	s := serve(t, func(c *nbd.Config, _ *served) { c.StallTimeout = 100 * time.Millisecond })
	for _, length := range []int{10, 64} {
		p := s.enter(t, false)
		defer p.close()
		p.socket().Write(append([]byte{23, 3, 3, 0, 64}, make([]byte, length)...))
		p.closed()
	}
}

// The client's closing alert must not cause a reset that discards replies.
func TestTLSRepliesSurviveDisconnect(t *testing.T) {
	const length = 16 << 20
	p := serve(t, nil).enter(t, false)
	defer p.close()
	testkit.Check(t, p.socket().(*net.TCPConn).SetReadBuffer(64<<10)) // the rest waits in the server's socket
	p.nc.Write(wire.Request{Command: protocol.TRANSMISSION_TYPE_REQUEST_DISC}.Append(wire.Request{Length: length}.Append(nil)))
	p.read(wire.SimpleReplySize)
	testkit.Check(t, p.nc.(*tls.Conn).CloseWrite())
	if n := p.closed(); n != length {
		t.Errorf("%d bytes of %d arrived", n, length)
	}
}

func TestTLSFromURI(t *testing.T) {
	s, dir := serve(t, nil), t.TempDir()
	save := func(name, kind string, der []byte) {
		testkit.Check(t, os.WriteFile(filepath.Join(dir, name), pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}), 0o600))
	}
	expect := func(query, text string) {
		t.Helper()
		target, err := client.ParseURI("nbds://" + s.tcp + "/v?" + query)
		testkit.Check(t, err)
		c, err := client.Dial(t.Context(), target, client.Config{})
		if err == nil {
			err = c.Close()
		}
		if !strings.Contains(fmt.Sprint(err), text) {
			t.Errorf("%s: %v, want %s", query, err, text)
		}
	}
	byAddress := "tls-certificates=" + url.QueryEscape(dir)
	byName := byAddress + "&tls-hostname=localhost"
	own := tlstest.Config(t, tlstest.Node).Certificates[0]
	key, err := x509.MarshalPKCS8PrivateKey(own.PrivateKey)
	testkit.Check(t, err)

	expect("", "add ?tls-certificates=")
	expect(byName, "ca-cert.pem: no such file")
	save("ca-cert.pem", "CERTIFICATE", own.Certificate[0])
	expect(byName, "unknown authority")
	save("ca-cert.pem", "CERTIFICATE", s.tls.ServerTLS().Certificates[0].Certificate[0])
	expect(byAddress, "cannot validate certificate for 127.0.0.1")
	expect(byName, "no certificate")
	save("client-cert.pem", "CERTIFICATE", own.Certificate[0])
	expect(byName, "client-key.pem: no such file")
	save("client-key.pem", "PRIVATE KEY", key)
	expect(byName, "<nil>")

	for _, name := range []string{"ca-cert.pem", "client-cert.pem", "client-key.pem"} {
		file := filepath.Join(dir, name)
		content, err := os.ReadFile(file)
		testkit.Check(t, err)
		testkit.Check(t, os.WriteFile(file, append([]byte("\ufeff"), content...), 0o600))
	}
	expect(byName, "<nil>") // despite the byte order marks
}
