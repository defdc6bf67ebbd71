package transit

import (
	"encoding/base64"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/csi/internal/kms"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

type secret = map[string]string

var key = base64.StdEncoding.EncodeToString([]byte(strings.Repeat("k", keySize)))

// clientOf returns a client of a server that runs the handler.
func clientOf(t *testing.T, s secret, handler http.HandlerFunc) *Client {
	server := httptest.NewServer(handler)
	t.Cleanup(server.Close)
	s[addressKey] = server.URL + "/"
	return testkit.Must(New(s, new(Logins)))
}

func TestRequests(t *testing.T) {
	seen := make(chan string, 4)
	c := clientOf(t, secret{roleIDKey: "r\n", secretIDKey: "s", namespaceKey: "team/", mountKey: "/keys/a", authMountKey: "login"},
		func(w http.ResponseWriter, r *http.Request) {
			body, _ := io.ReadAll(r.Body)
			seen <- fmt.Sprintln(r.URL, r.Header["X-Vault-Namespace"], r.Header["X-Vault-Token"], string(body))
			fmt.Fprintf(w, `{"auth":{"client_token":"t"},"data":{"ciphertext":"vault:v12:AA==","plaintext":%q}}`, key)
		})
	if wrapped, err := c.Wrap(t.Context(), "volumes", key); err != nil || wrapped.Version() != 12 {
		t.Fatalf("got %q and %v", wrapped, err)
	}
	want := `/v1/auth/login/login [team] [] {"role_id":"r","secret_id":"s"}
/v1/keys/a/encrypt/volumes [team] [t] {"plaintext":"` + key + `"}
/v1/keys/a/decrypt/volumes [team] [t] {"ciphertext":"vault:v12:AA=="}
`
	if got := <-seen + <-seen + <-seen; got != want {
		t.Errorf("got\n%swant\n%s", got, want)
	}
}

func TestWrongAnswers(t *testing.T) {
	const token = "hvs.MARKER"
	for _, c := range []struct {
		status int
		body   string
		want   error
		says   string
	}{
		{200, "", ErrUnavailable, "unexpected answer"},
		{200, "<html>" + token, ErrUnavailable, "leads to Vault or OpenBao"},
		{200, "null", ErrUnavailable, "returned no ciphertext"},
		{200, `{"data":{"ciphertext":"vault:v0:AA=="}}`, ErrUnavailable, "returned no ciphertext"},
		{200, `{"data":{"ciphertext":"vault:v1:AA==","plaintext":"AA=="}}`, ErrUnavailable, "returned no volume key"},
		{200, `{"data":{"ciphertext":"` + strings.Repeat("A", maxAnswer) + `"}}`, ErrUnavailable, "unexpected answer"},
		{204, "", ErrUnavailable, "HTTP status 204"},
		{307, "", ErrUnavailable, "redirect"},
		{403, "Forbidden", ErrUnavailable, "HTTP status 403"},
		{429, `{"errors":["rate limit"]}`, ErrUnavailable, "rate limit"},
		{403, `{"errors":["bad\n` + token + `"]}`, block.ErrPermission, "(bad (secret))"},
		{400, `{"errors":["` + key + strings.Repeat("x", 1000) + `"]}`, block.ErrPrecondition, `refused to encrypt with transit key "volumes"`},
	} {
		client := clientOf(t, secret{tokenKey: token}, func(w http.ResponseWriter, r *http.Request) {
			if r.URL.Path == "/elsewhere" {
				t.Error("a redirect was followed")
			}
			w.Header().Set("Location", "/elsewhere")
			w.WriteHeader(c.status)
			fmt.Fprint(w, c.body)
		})
		_, err := client.Wrap(t.Context(), "volumes", key)
		text := fmt.Sprint(err)
		if !errors.Is(err, c.want) || !strings.Contains(text, c.says) || strings.Contains(text, token) || strings.Contains(text, key) || len(text) > 500 {
			t.Errorf("%d %.60s: got %v, want %q", c.status, c.body, err, c.says)
		}
	}
}

func TestHangingService(t *testing.T) {
	for _, startsToAnswer := range []bool{false, true} {
		c := clientOf(t, secret{tokenKey: "t"}, func(w http.ResponseWriter, r *http.Request) {
			_, _ = io.Copy(io.Discard, r.Body) // only then does the server notice a closed connection
			if startsToAnswer {
				w.(http.Flusher).Flush()
			}
			<-r.Context().Done()
		})
		c.timeout = 50 * time.Millisecond
		if _, err := c.Unwrap(t.Context(), "volumes", "vault:v1:AA=="); !errors.Is(err, ErrUnavailable) || !strings.Contains(err.Error(), "did not answer within") {
			t.Errorf("got %v", err)
		}
	}
}

func TestBrokenConnection(t *testing.T) {
	c := clientOf(t, secret{tokenKey: "t"}, func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) })
	if _, err := c.Wrap(t.Context(), "volumes", key); !errors.Is(err, ErrUnavailable) {
		t.Errorf("got %v", err)
	}
}

func TestWrongSettings(t *testing.T) {
	for _, c := range []struct{ key, value, says string }{
		{addressKey, "", "has no address"},
		{addressKey, "MARKER:8200", "https://HOST:PORT"},
		{addressKey, "https://user:MARKER@vault.invalid", "https://HOST:PORT"},
		{addressKey, "https://vault.invalid/MARKER", "https://HOST:PORT"},
		{"VAULT_ADDR", "MARKER", "is unknown"},
		{roleIDKey, "a\x00b\x00", "UTF-16"},
		{caKey, "MARKER", "no certificate"},
		{mountKey, "MARKER/../sys", "must be a path"},
		{tokenKey, "", "must have either"},
		{tokenKey, "MARKER\nb", "one word"},
		{roleIDKey, "MARKER", "must have either"},
	} {
		s := secret{addressKey: "https://vault.invalid", tokenKey: "t"}
		s[c.key] = c.value
		if _, err := New(s, new(Logins)); err == nil || !strings.Contains(err.Error(), c.says) || strings.Contains(err.Error(), "MARKER") {
			t.Errorf("%s=%q: got %v, want %q", c.key, c.value, err, c.says)
		}
	}
}

func TestByteOrderMarksAreIgnored(t *testing.T) {
	server := httptest.NewTLSServer(nil)
	defer server.Close()
	const mark = "\ufeff"
	ca := string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw}))
	c, err := New(secret{addressKey: mark + server.URL, caKey: mark + ca, roleIDKey: mark + "role\r\n", secretIDKey: "\xff\xfei\x00d\x00"}, new(Logins))
	testkit.Check(t, err)
	if c.roleID != "role" || c.secretID != "id" {
		t.Errorf("got %q and %q", c.roleID, c.secretID)
	}
}

// No setting or name changes the meaning of a request's URL.
func FuzzSettings(f *testing.F) {
	f.Add("https://vault.invalid:8200/", "a/b", "volumes")
	f.Add("http://[::1]", "..", "a?b")
	f.Fuzz(func(t *testing.T, address, mount, name string) {
		c, err := New(secret{addressKey: address, mountKey: mount, tokenKey: "t"}, new(Logins))
		if err != nil || !kms.ValidName(name) {
			return
		}
		path := "/v1/" + c.mount + "/decrypt/" + name
		if u, err := url.Parse(c.address.String() + path); err == nil && (u.Host != c.address.Host || u.JoinPath().Path != path) {
			t.Errorf("%q, %q and %q give %s", address, mount, name, u)
		}
	})
}

func FuzzAnswer(f *testing.F) {
	f.Add(200, `{"data":{"ciphertext":"vault:v1:AA=="}}`)
	f.Add(500, `{"errors":["a\nb"]}`)
	c := testkit.Must(New(secret{addressKey: "https://vault.invalid", tokenKey: "token"}, new(Logins)))
	f.Fuzz(func(t *testing.T, status int, body string) {
		a, err := c.parse(request{}, status, []byte(body))
		if err == nil && status != http.StatusOK || err != nil && strings.Contains(err.Error(), "\n") {
			t.Errorf("%d %q gives %v", status, body, err)
		}
		if v := a.Data.Ciphertext.Version(); v != 0 && !strings.HasPrefix(string(a.Data.Ciphertext), fmt.Sprintf("vault:v%d:", v)) {
			t.Errorf("%q has version %d", a.Data.Ciphertext, v)
		}
	})
}
