package ktls_test

import (
	"bytes"
	"context"
	"crypto/rand"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/gabion-storage/gabion/internal/socket"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/kernel/internal/ktls"
)

// The VM scenario tls/suites runs this test on kernels that have the module.
func TestKernelSpeaksEverySuite(t *testing.T) {
	for _, suite := range []uint16{tls.TLS_AES_128_GCM_SHA256, tls.TLS_AES_256_GCM_SHA384, tls.TLS_CHACHA20_POLY1305_SHA256} {
		t.Run(tls.CipherSuiteName(suite), func(t *testing.T) {
			address := echoServer(t, suite)
			connect := func(context.Context, string, string) (net.Conn, error) { return dial(t, address) }
			client := http.Client{Transport: &http.Transport{DialTLSContext: connect}}
			sent := make([]byte, 5*ktls.MaxRecord)
			rand.Read(sent)
			answer, err := client.Post("https://"+address, "", bytes.NewReader(sent))
			if errors.Is(err, ktls.ErrUnsupported) {
				t.Skip(err)
			}
			testkit.Check(t, err)
			defer answer.Body.Close()
			if got, err := io.ReadAll(answer.Body); err != nil || !bytes.Equal(got, sent) {
				t.Errorf("the echo of %d bytes differs: %d bytes, %v", len(sent), len(got), err)
			}
		})
	}
}

// The VM scenario tls/suites runs this test, and tls/signals shows that the verdict is right.
func TestSignalProbeRepeatsItsVerdict(t *testing.T) {
	first, err := ktls.SurvivesSignals()
	if errors.Is(err, ktls.ErrUnsupported) {
		t.Skip(err)
	}
	testkit.Check(t, err)
	t.Logf("this kernel's TLS sockets survive signals: %t", first)
	for range 100 {
		if again, err := ktls.SurvivesSignals(); err != nil || again != first {
			t.Fatalf("the verdict was %t, and now is %t, %v", first, again, err)
		}
	}
}

// echoServer starts a server of the standard library that speaks one suite.
func echoServer(t *testing.T, suite uint16) (address string) {
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.TLS.CipherSuite != suite {
			t.Errorf("the handshake chose %s", tls.CipherSuiteName(r.TLS.CipherSuite))
		}
		body, _ := io.ReadAll(r.Body)
		w.Write(body)
	}))
	// crypto/tls has no setting for the suites of TLS 1.3, but it chooses from this slice.
	server.TLS = &tls.Config{GetConfigForClient: func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		for i := range hello.CipherSuites {
			hello.CipherSuites[i] = suite
		}
		return nil, nil
	}}
	server.StartTLS()
	t.Cleanup(server.Close)
	return server.Listener.Addr().String()
}

// dial returns a bare TCP connection that the kernel encrypts.
func dial(t *testing.T, address string) (net.Conn, error) {
	conn, err := net.Dial("tcp", address)
	if err != nil {
		return nil, err
	}
	t.Cleanup(func() { conn.Close() })
	secured, err := socket.Upgrade(t.Context(), conn, &tls.Config{InsecureSkipVerify: true})
	if err != nil {
		return nil, err
	}
	raw, err := conn.(*net.TCPConn).SyscallConn()
	if err == nil {
		raw.Control(func(fd uintptr) { err = ktls.Offload(secured.(*socket.TLSConn), int(fd)) })
	}
	return conn, err
}
