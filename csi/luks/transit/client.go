// Package transit wraps and unwraps keys with the transit engine of Vault or OpenBao. See "Wrapped
// keys" in ../DESIGN.md.
package transit

import (
	"context"
	"encoding/base64"
	"fmt"
	"net/http"
	"net/url"
	"regexp"
	"strconv"
	"time"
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
