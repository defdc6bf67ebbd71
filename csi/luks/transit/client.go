// Package transit wraps and unwraps keys with the transit engine of Vault or OpenBao. See "Wrapped
// keys" in ../DESIGN.md.
package transit

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"regexp"
	"strconv"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// keySize is the size of a wrapped key, in bytes.
const keySize = 32

// Ciphertext is a wrapped key, as the service prints it.
type Ciphertext string

var ciphertext = regexp.MustCompile(`^vault:v([1-9][0-9]{0,8}):[A-Za-z0-9+/]{1,1000}={0,2}$`)

// Version returns the version of the transit key that made c, or 0 if c is malformed.
func (c Ciphertext) Version() int {
	match := ciphertext.FindStringSubmatch(string(c))
	if match == nil {
		return 0
	}
	version, _ := strconv.Atoi(match[1]) // it has at most nine digits
	return version
}

// Client calls one service for a short time: it logs in once, and does not renew its token. Keys
// are in base64. It is not safe for concurrent use.
type Client struct {
	http                        *http.Client
	address                     *url.URL
	namespace, mount, authMount string
	token                       string // with a roleID, empty until the login
	roleID, secretID            string
	logins                      *Logins
	timeout                     time.Duration // of one request
}

// Wrap encrypts a key with the latest version of a transit key, whose name must be valid. It
// succeeds only if Unwrap returns the same key for the result.
func (c *Client) Wrap(ctx context.Context, name, key string) (Ciphertext, error) {
	a, err := c.transit(ctx, "encrypt", name, request{Plaintext: key})
	if err != nil {
		return "", err
	}
	if a.Data.Ciphertext.Version() == 0 {
		return "", c.unavailable("returned no ciphertext" + notVault)
	}
	switch back, err := c.Unwrap(ctx, name, a.Data.Ciphertext); {
	case err != nil:
		return "", err
	case back != key:
		return "", c.unavailable("unwrapped another key than it had just wrapped" + notVault)
	}
	return a.Data.Ciphertext, nil
}

// Unwrap decrypts a key with a transit key, whose name must be valid.
func (c *Client) Unwrap(ctx context.Context, name string, wrapped Ciphertext) (string, error) {
	a, err := c.transit(ctx, "decrypt", name, request{Ciphertext: wrapped})
	if err != nil {
		return "", err
	}
	key, err := base64.StdEncoding.DecodeString(a.Data.Plaintext)
	if err != nil || len(key) != keySize {
		return "", c.unavailable("returned no volume key" + notVault)
	}
	return base64.StdEncoding.EncodeToString(key), nil
}

func (c *Client) transit(ctx context.Context, action, name string, r request) (answer, error) {
	if c.token == "" {
		if err := c.logins.try(ctx, c, c.login); err != nil {
			return answer{}, err
		}
	}
	r.path, r.what = c.mount+"/"+action+"/"+name, fmt.Sprintf("%s with transit key %q", action, name)
	r.remedy = "check that the key exists, that the credentials have not expired, and that their policy allows it"
	return c.post(ctx, r)
}

func (c *Client) login(ctx context.Context) error {
	a, err := c.post(ctx, request{
		RoleID: c.roleID, SecretID: c.secretID, path: "auth/" + c.authMount + "/login",
		what: "log in with AppRole", remedy: "check " + roleIDKey + ", " + secretIDKey + " and " + authMountKey + " in the Secret",
	})
	if err != nil {
		return err
	}
	if !credential.MatchString(a.Auth.Token) {
		return c.unavailable("returned no token" + notVault)
	}
	c.token = a.Auth.Token
	return nil
}

const (
	// timeout limits one request. A stage makes at most six, and the kubelet waits for two minutes.
	timeout = 10 * time.Second
	// maxAnswer is in bytes.
	maxAnswer = 1 << 20
)

// ErrUnavailable means that the service gave no usable answer, as opposed to a refusal.
var ErrUnavailable = fmt.Errorf("%w: the key service", block.ErrUnavailable)

const notVault = ": check that " + addressKey + " leads to Vault or OpenBao"

// request is one call. Its exported fields are the body.
type request struct {
	Plaintext  string     `json:"plaintext,omitempty"`
	Ciphertext Ciphertext `json:"ciphertext,omitempty"`
	RoleID     string     `json:"role_id,omitempty"`
	SecretID   string     `json:"secret_id,omitempty"`

	path         string // below /v1
	what, remedy string // for a refusal
}

type answer struct {
	Errors []string
	Data   struct {
		Plaintext  string
		Ciphertext Ciphertext
	}
	Auth struct {
		Token string `json:"client_token"`
	}
}

func (c *Client) unavailable(problem string) error {
	return fmt.Errorf("%w at %s %s", ErrUnavailable, c.address.Host, problem)
}

func (c *Client) silent() error {
	return c.unavailable(fmt.Sprintf("did not answer within %v: check it, and the network from this node", c.timeout))
}

// refusal is a definite answer of the service, with its HTTP status.
type refusal struct {
	error
	status int
}

func (r refusal) Unwrap() error { return r.error }

func (c *Client) post(ctx context.Context, r request) (answer, error) {
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	status, body, err := c.exchange(ctx, r)
	var untrusted *tls.CertificateVerificationError
	var network *net.OpError
	switch {
	case err == nil:
		return c.parse(r, status, body)
	case ctx.Err() != nil:
		return answer{}, c.silent()
	case errors.As(err, &untrusted):
		return answer{}, c.unavailable(fmt.Sprintf("is not trusted (%.200v): check %s and %s in the Secret", untrusted.Err, caKey, addressKey))
	case errors.As(err, &network):
		return answer{}, c.unavailable(fmt.Sprintf("is unreachable (%v): check it, and %s in the Secret", network, addressKey))
	}
	// Other errors may quote what the peer sent.
	return answer{}, c.unavailable("gave no complete answer in " + strings.ToUpper(c.address.Scheme) + notVault)
}

func (c *Client) exchange(ctx context.Context, r request) (status int, body []byte, err error) {
	if body, err = json.Marshal(r); err != nil {
		return 0, nil, err
	}
	out, err := http.NewRequestWithContext(ctx, http.MethodPost, c.address.String()+"/v1/"+r.path, bytes.NewReader(body))
	if err != nil {
		return 0, nil, err
	}
	out.Header.Set("Content-Type", "application/json")
	out.Header.Set("X-Vault-Request", "true") // a Vault proxy may require it
	if c.token != "" {
		out.Header.Set("X-Vault-Token", c.token)
	}
	if c.namespace != "" {
		out.Header.Set("X-Vault-Namespace", c.namespace)
	}
	in, err := c.http.Do(out)
	if err != nil {
		return 0, nil, err
	}
	defer in.Body.Close()
	body, err = io.ReadAll(io.LimitReader(in.Body, maxAnswer))
	return in.StatusCode, body, err
}

// parse quotes nothing of a body but the service's own list of errors.
func (c *Client) parse(r request, status int, body []byte) (a answer, err error) {
	err = json.Unmarshal(body, &a)
	refused := block.ErrPrecondition
	switch {
	case status == http.StatusOK && err == nil:
		return a, nil
	case status/100 == 3:
		return answer{}, c.unavailable("answered with a redirect, which is not followed: set " + addressKey + " to the active server or a load balancer")
	case status == http.StatusOK, err != nil, len(a.Errors) == 0:
		return answer{}, c.unavailable(fmt.Sprintf("gave an unexpected answer with HTTP status %d%s", status, notVault))
	case status >= 500, status == http.StatusTooManyRequests, status == http.StatusPreconditionFailed: // the last: a replica lags
		return answer{}, c.unavailable(fmt.Sprintf("cannot %s now (%s): check that it is unsealed and healthy", r.what, c.quote(r, a.Errors)))
	case status == http.StatusNotFound:
		r.remedy = "check " + mountKey + ", " + authMountKey + " and " + namespaceKey + " in the Secret"
	case status == http.StatusForbidden, r.RoleID != "":
		refused = block.ErrPermission
	}
	err = fmt.Errorf("%w: the key service at %s refused to %s (%s): %s", refused, c.address.Host, r.what, c.quote(r, a.Errors), r.remedy)
	return answer{}, refusal{err, status}
}

// quote returns the service's errors on one short line, without the secrets that it was sent.
func (c *Client) quote(r request, errs []string) string {
	text := strings.Join(errs, "; ")
	for _, secret := range []string{r.Plaintext, c.token, c.secretID, c.roleID} {
		if secret != "" {
			text = strings.ReplaceAll(text, secret, "(secret)")
		}
	}
	return fmt.Sprintf("%.200s", strings.Join(strings.Fields(text), " "))
}
