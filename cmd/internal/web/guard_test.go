package web

import (
	"encoding/base64"
	"errors"
	"io/fs"
	"net"
	"net/http"
	"net/url"
	"regexp"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestOnlyLoopbackHostsAreServed(t *testing.T) {
	c := newFakeCluster()
	h := c.handler(t)
	paths := append(endpoints(volumeID(0)), "/", "/main.js")
	foreign := []string{
		"", "example.com", "example.com:7490", "localhost.example.com", "127.0.0.1.example.com", "example.com#localhost",
		"localhost@example.com", "localhost:7490.example.com", "0.0.0.0:7490", "[::]:7490", "192.0.2.1", "[::1%example.com]",
	}
	for _, host := range foreign {
		for _, path := range paths {
			if w := request(h, http.MethodGet, host, path); w.Code != http.StatusForbidden {
				t.Errorf("Host %q, %s: status %d", host, path, w.Code)
			}
		}
	}
	if len(c.calls) > 0 {
		t.Errorf("refused requests caused calls: %v", c.calls)
	}
	for _, host := range []string{"localhost", "LOCALHOST:8080", "127.0.0.1", "127.0.0.1:1", "[::1]", "[::1]:65535"} {
		for _, path := range paths {
			if w := request(h, http.MethodGet, host, path); w.Code != http.StatusOK {
				t.Errorf("Host %q, %s: status %d", host, path, w.Code)
			}
		}
	}
}

// Every user of the machine can connect to loopback, but only the one who started the page has its URL.
func TestWithoutALoginOnlyThePrintedURLIsServed(t *testing.T) {
	l, err := Listen(Access{Address: "127.0.0.1:0"})
	testkit.Check(t, err)
	other, err := Listen(Access{Address: "127.0.0.1:0"})
	testkit.Check(t, err)
	defer other.Close()
	serveUntilCleanup(t, l)

	root, printed := "http://"+l.Addr().String(), strings.TrimSuffix(l.URL, "/")
	otherSecret := strings.TrimSuffix(testkit.Must(url.Parse(other.URL)).Path, "/")
	for _, path := range append(endpoints(volumeID(0)), "/", "/main.js") {
		expectStatus(t, root+path, http.StatusForbidden)
		expectStatus(t, root+otherSecret+path, http.StatusForbidden)
		expectStatus(t, printed+path, http.StatusOK)
	}
	expectStatus(t, printed, http.StatusForbidden) // relative links would leave the secret path
}

func expectStatus(t *testing.T, address string, want int) {
	t.Helper()
	answer, err := http.Get(address)
	testkit.Check(t, err)
	if answer.Body.Close(); answer.StatusCode != want {
		t.Errorf("%s: status %d, want %d", address, answer.StatusCode, want)
	}
}

func TestOnlyReadsAreServed(t *testing.T) {
	h := newFakeCluster().handler(t)
	for _, method := range []string{"HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "TRACE"} {
		want := http.StatusMethodNotAllowed
		if method == "HEAD" {
			want = http.StatusOK
		}
		for _, path := range []string{"/", "/api/status"} {
			if w := request(h, method, "localhost", path); w.Code != want {
				t.Errorf("%s %s: status %d, want %d", method, path, w.Code, want)
			}
		}
	}
}

func TestEveryResponseHasItsTypeAndTheSecurityHeaders(t *testing.T) {
	h := newFakeCluster().handler(t)
	for path, kind := range map[string]string{
		"/": "text/html", "/main.js": "javascript", "/base.css": "text/css", "/icon.svg": "image/svg+xml",
		"/api/status": "application/json", "/api/volumes/%3Cscript%3E": "text/plain", "/missing": "text/plain",
	} {
		header := get(h, path).Header()
		for name, want := range map[string]string{
			"Content-Type": kind, "X-Content-Type-Options": "nosniff", "X-Frame-Options": "DENY", "Content-Security-Policy": "default-src 'none'",
		} {
			if !strings.Contains(header.Get(name), want) {
				t.Errorf("%s: %s is %q, want %q", path, name, header.Get(name), want)
			}
		}
	}
}

func TestNoTokenReachesTheBrowser(t *testing.T) {
	c := newFakeCluster()
	v, token := c.addVolume("db"), []byte("the-attachments-secret-token-of-33")
	c.attachments[v.Id] = []*metapb.Attachment{{VolumeId: v.Id, Node: "worker", Token: token, TokenDigest: token}}
	h := c.handler(t)
	var all string
	for _, path := range endpoints(v.Id) {
		all += get(h, path).Body.String()
	}
	if !strings.Contains(all, "worker") {
		t.Fatal("the attachment is not shown at all")
	}
	for _, form := range []string{"token", string(token), base64.RawStdEncoding.EncodeToString(token)} {
		if strings.Contains(all, form) {
			t.Errorf("the responses contain %q", form)
		}
	}
}

func TestAssetsAreSelfContainedAndWriteNoMarkup(t *testing.T) {
	banned := regexp.MustCompile(`innerHTML|outerHTML|insertAdjacentHTML|document\.write|eval\(|@import|https?://\S*`)
	reference := regexp.MustCompile(`(?:from |import |src=|href=)"(?:\./)?([^"#]+)"`)
	names, _ := fs.Glob(assets, "page/*")
	h, references := newFakeCluster().handler(t), 0
	for _, name := range names {
		text, _ := assets.ReadFile(name)
		if found := banned.FindString(strings.ReplaceAll(string(text), "http://www.w3.org/2000/svg", "")); found != "" {
			t.Errorf("%s contains %s", name, found)
		}
		for _, m := range reference.FindAllStringSubmatch(string(text), -1) {
			references++
			if code := get(h, "/"+m[1]).Code; code != http.StatusOK {
				t.Errorf("%s needs %s, which has status %d", name, m[1], code)
			}
		}
	}
	if references < len(names) {
		t.Errorf("found %d references in %d files", references, len(names))
	}
}

func TestListenAcceptsOnlyLoopback(t *testing.T) {
	for _, address := range []string{"", "7490", ":0", "0.0.0.0:0", "[::]:0", "192.0.2.1:0", "example.com:0", "localhost:http", "localhost:65536"} {
		if l, err := Listen(Access{Address: address}); err == nil {
			l.Close()
			t.Errorf("%q was accepted", address)
		} else if !errors.Is(err, process.ErrUsage) {
			t.Errorf("%q: %v", address, err)
		}
	}
	l, err := Listen(Access{Address: "localhost:0"})
	testkit.Check(t, err)
	defer l.Close()
	if at := l.Addr().(*net.TCPAddr); !at.IP.IsLoopback() || at.Port == 0 {
		t.Errorf("listening on %v", at)
	}
	if _, err := Listen(Access{Address: l.Addr().String()}); !errors.Is(err, block.ErrUnavailable) || !strings.Contains(err.Error(), "--listen") {
		t.Errorf("a port in use: %v", err)
	}
}
