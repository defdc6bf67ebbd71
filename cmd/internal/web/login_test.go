package web

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/tlstest"
)

const password = "correct:hörse battery"

func passwordFile(t *testing.T, text string) string {
	file := filepath.Join(t.TempDir(), "password")
	testkit.Check(t, os.WriteFile(file, []byte(text), 0o600))
	return file
}

// login requests a path under a public name. It sends no password if given is nil.
func login(h http.Handler, path string, given *string) *httptest.ResponseRecorder {
	r, w := httptest.NewRequest(http.MethodGet, "http://gabion.example.org"+path, nil), httptest.NewRecorder()
	if given != nil {
		r.SetBasicAuth("anyone", *given)
	}
	h.ServeHTTP(w, r)
	return w
}

func TestEveryPathNeedsThePassword(t *testing.T) {
	c := newFakeCluster()
	h := guard(passwordFile(t, password+"\r\n"), newHandler(t.Context(), Config{Cluster: c}))
	paths := append(endpoints(volumeID(0)), "/", "/main.js")
	for _, path := range append(paths, "/healthz/../api/status", "/missing") {
		for _, wrong := range []*string{nil, new(""), new(password[1:]), new(password + "x")} {
			w := login(h, path, wrong)
			if prompts := strings.HasPrefix(w.Header().Get("WWW-Authenticate"), "Basic "); w.Code != http.StatusUnauthorized || prompts == strings.HasPrefix(path, "/api/") {
				t.Errorf("%s: status %d, %v", path, w.Code, w.Header())
			}
		}
	}
	if w := login(h, "/healthz", nil); w.Code != http.StatusOK || w.Body.String() != "ok\n" {
		t.Errorf("the probe: status %d, %q", w.Code, w.Body)
	}
	if len(c.calls) > 0 {
		t.Errorf("requests without a login caused calls: %v", c.calls)
	}
	for _, path := range paths {
		if w := login(h, path, new(password)); w.Code != http.StatusOK {
			t.Errorf("%s with the password: status %d", path, w.Code)
		}
	}
}

func TestThePasswordFileIsFollowed(t *testing.T) {
	file := passwordFile(t, password)
	h := guard(file, newHandler(t.Context(), Config{Cluster: newFakeCluster()}))
	expect := func(given string, want int) {
		t.Helper()
		if w := login(h, "/", &given); w.Code != want {
			t.Errorf("%q: status %d, want %d", given, w.Code, want)
		}
	}
	expect(password, http.StatusOK)
	testkit.Check(t, os.WriteFile(file, []byte("new "+password), 0o600))
	expect(password, http.StatusUnauthorized)
	expect("new "+password, http.StatusOK)
	testkit.Check(t, os.Truncate(file, 0))
	expect("", http.StatusServiceUnavailable)
	testkit.Check(t, os.Remove(file))
	expect("", http.StatusServiceUnavailable)
}

func TestAccessRefusals(t *testing.T) {
	good, everywhere := passwordFile(t, password), "0.0.0.0:7490"
	with := func(text string) Access { return Access{Address: "[::1]:0", PasswordFile: passwordFile(t, text)} }
	for _, x := range []struct {
		access Access
		kind   error
		want   string
	}{
		{Access{Address: everywhere, PlainHTTP: true}, process.ErrUsage, "no login"},
		{Access{Address: everywhere, TLSDir: t.TempDir()}, process.ErrUsage, "no login"},
		{Access{Address: everywhere, PasswordFile: good}, process.ErrUsage, "unencrypted"},
		{Access{Address: everywhere, PasswordFile: good, TLSDir: "d", PlainHTTP: true}, process.ErrUsage, "exclude each other"},
		{Access{Address: everywhere, PasswordFile: good, TLSDir: t.TempDir()}, block.ErrInvalid, "tls.crt"},
		{Access{Address: everywhere, PasswordFile: good + "x", PlainHTTP: true}, block.ErrInvalid, "no such file"},
		{with(""), block.ErrInvalid, "fewer than 16"},
		{with("fifteen letters\n"), block.ErrInvalid, "fewer than 16"},
		{with(password + " \n"), block.ErrInvalid, "white space"},
		{with("\ufeff" + password), block.ErrInvalid, "byte order mark"},
		{with(password + "\n" + password), block.ErrInvalid, "one line"},
	} {
		if _, err := x.access.check(); !errors.Is(err, x.kind) || !strings.Contains(err.Error(), x.want) || strings.Contains(err.Error(), password) {
			t.Errorf("%+v: %v, want %q", x.access, err, x.want)
		}
	}
	if address, err := (Access{Address: everywhere, PasswordFile: good, PlainHTTP: true}).check(); err != nil || address != everywhere {
		t.Errorf("behind a proxy: %q, %v", address, err)
	}
}

// issue writes a new certificate for localhost, and returns a client that trusts only it.
func issue(t *testing.T, dir string) *http.Client {
	c, err := tlstest.Certificate("page")
	testkit.Check(t, err)
	key, err := x509.MarshalPKCS8PrivateKey(c.PrivateKey)
	testkit.Check(t, err)
	chain := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: c.Certificate[0]})
	testkit.Check(t, os.WriteFile(filepath.Join(dir, "tls.crt"), chain, 0o600))
	testkit.Check(t, os.WriteFile(filepath.Join(dir, "tls.key"), pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key}), 0o600))
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(chain)
	return &http.Client{Transport: &http.Transport{DisableKeepAlives: true, TLSClientConfig: &tls.Config{RootCAs: roots, ServerName: "localhost"}}}
}

func TestLoginOverTLSWithARenewedCertificate(t *testing.T) {
	dir := t.TempDir()
	browser := issue(t, dir)
	l, err := Listen(Access{Address: "127.0.0.1:0", PasswordFile: passwordFile(t, password), TLSDir: dir})
	testkit.Check(t, err)
	serveUntilCleanup(t, l)
	for given, want := range map[string]int{"wrong": http.StatusUnauthorized, password: http.StatusOK} {
		r, err := http.NewRequestWithContext(t.Context(), http.MethodGet, l.URL, nil)
		testkit.Check(t, err)
		r.SetBasicAuth("", given)
		answer, err := browser.Do(r)
		testkit.Check(t, err)
		answer.Body.Close()
		if answer.StatusCode != want || answer.TLS == nil {
			t.Errorf("%s with %q: status %d, want %d over TLS", l.URL, given, answer.StatusCode, want)
		}
		browser = issue(t, dir)
	}
}

func FuzzParsePassword(f *testing.F) {
	for _, seed := range []string{"", password, password + "\r\n", "\xff\xfea\x00b\x00", strings.Repeat("\n", 20)} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, text string) {
		got, err := parsePassword(text)
		if err == nil && (len(got) < minPassword || strings.ContainsAny(got, "\x00\r\n") || !strings.HasPrefix(text, got)) {
			t.Errorf("%q became %q", text, got)
		}
	})
}
