package transit

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/csi/internal/kms"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
)

// The keys of a Secret.
const (
	addressKey   = "vaultAddress"
	caKey        = "vaultCA"
	namespaceKey = "vaultNamespace"
	mountKey     = "vaultTransitMount"
	tokenKey     = "vaultToken"
	roleIDKey    = "vaultRoleId"
	secretIDKey  = "vaultSecretId"
	authMountKey = "vaultAppRoleMount"
)

func settingKeys() []string {
	return []string{addressKey, caKey, namespaceKey, mountKey, tokenKey, roleIDKey, secretIDKey, authMountKey}
}

// IsSetting reports whether a key of a Secret is meant for New, even if it is misspelt.
func IsSetting(key string) bool { return strings.HasPrefix(strings.ToLower(key), "vault") }

var credential = regexp.MustCompile(`^[!-~]+$`)

// New returns a client with the settings of a Secret. It does not contact the service. Its errors
// quote no value, because a credential may have been put under the wrong key. All clients of a
// process must share logins.
func New(secret map[string]string, logins *Logins) (*Client, error) {
	for _, key := range slices.Sorted(maps.Keys(secret)) {
		if IsSetting(key) && !slices.Contains(settingKeys(), key) {
			return nil, invalid(key, "is unknown: the keys for the key service are "+strings.Join(settingKeys(), ", "))
		}
	}
	get := func(key string) string { return strings.TrimSpace(text.Normalize([]byte(secret[key]))) }
	for _, key := range settingKeys() {
		if strings.Contains(strings.TrimRight(get(key), "\x00"), "\x00") {
			return nil, invalid(key, "has NUL bytes, as UTF-16 without a byte order mark does: save it as UTF-8")
		}
	}
	c := &Client{token: get(tokenKey), roleID: get(roleIDKey), secretID: get(secretIDKey), logins: logins, timeout: timeout}
	var err error
	if c.address, err = parseAddress(get(addressKey)); err != nil {
		return nil, err
	}
	c.namespace = strings.Trim(get(namespaceKey), "/")
	c.mount = cmp.Or(strings.Trim(get(mountKey), "/"), "transit")
	c.authMount = cmp.Or(strings.Trim(get(authMountKey), "/"), "approle")
	for key, path := range map[string]string{namespaceKey: c.namespace, mountKey: c.mount, authMountKey: c.authMount} {
		if path != "" && slices.ContainsFunc(strings.Split(path, "/"), func(s string) bool { return !kms.ValidName(s) }) {
			return nil, invalid(key, "must be a path of names with letters, digits, underscores, hyphens and dots")
		}
	}
	switch {
	case (c.token == "") == (c.roleID == ""), c.token != "" && c.secretID != "":
		return nil, fmt.Errorf("%w: the Secret must have either %s, or %s and %s", block.ErrInvalid, tokenKey, roleIDKey, secretIDKey)
	case c.token != "" && !credential.MatchString(c.token):
		return nil, invalid(tokenKey, "must be one word of ASCII characters")
	}
	c.http, err = newHTTPClient(get(caKey))
	return c, err
}

func invalid(key, problem string) error {
	return fmt.Errorf("%w: key %.80q of the Secret %s", block.ErrInvalid, key, problem)
}

func parseAddress(address string) (*url.URL, error) {
	if address == "" {
		return nil, fmt.Errorf("%w: it needs Vault or OpenBao, and this node has no address for that: put one under the key %q of the Secret that the "+
			"StorageClass names in csi.storage.k8s.io/node-stage-secret-name, or of the chart's encryption.defaultSecret if it names none",
			block.ErrPrecondition, addressKey)
	}
	u, err := url.Parse(address)
	if err != nil || u.Scheme != "https" && u.Scheme != "http" || u.Hostname() == "" || u.User != nil ||
		strings.Trim(u.Path, "/") != "" || u.RawQuery != "" || u.Fragment != "" {
		return nil, invalid(addressKey, "must have the form https://HOST:PORT")
	}
	return &url.URL{Scheme: u.Scheme, Host: u.Host}, nil
}

// newHTTPClient trusts the given certificates, or else the system's. It uses no proxy and follows
// no redirect, so credentials and keys go only to the configured address.
func newHTTPClient(ca string) (*http.Client, error) {
	config := &tls.Config{MinVersion: tls.VersionTLS12}
	if ca != "" {
		config.RootCAs = x509.NewCertPool()
		if !config.RootCAs.AppendCertsFromPEM([]byte(ca)) {
			return nil, invalid(caKey, "holds no certificate in PEM format")
		}
	}
	return &http.Client{
		Transport:     &http.Transport{TLSClientConfig: config, DisableKeepAlives: true}, // so a Client needs no Close
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}, nil
}
