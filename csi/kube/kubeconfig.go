package kube

import (
	"bytes"
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"unicode"

	"go.yaml.in/yaml/v4"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/internal/text/yamlerr"
)

// maxFile bounds a kubeconfig, a certificate file and a key file, in bytes.
const maxFile = 16 << 20

// kubeconfig is the supported part of the format: everything but credential helpers.
type kubeconfig struct {
	Current  field `yaml:"current-context"`
	Contexts []struct {
		Name    field
		Context struct{ Cluster, User field }
	}
	Clusters []struct {
		Name    field
		Cluster clusterEntry
	}
	Users []struct {
		Name field
		User userEntry
	}
}

type clusterEntry struct {
	Server     field
	ServerName string `yaml:"tls-server-name"`
	SkipVerify bool   `yaml:"insecure-skip-tls-verify"`
	CA         field  `yaml:"certificate-authority"`
	CAData     field  `yaml:"certificate-authority-data"`
}

type userEntry struct {
	Cert      field `yaml:"client-certificate"`
	CertData  field `yaml:"client-certificate-data"`
	Key       field `yaml:"client-key"`
	KeyData   field `yaml:"client-key-data"`
	Token     field
	TokenFile string `yaml:"tokenFile"`
	Exec      any
	Provider  any `yaml:"auth-provider"`
	Username  string
}

// field is a string with its line. Errors name the line and never the value: in a malformed file
// any value may hold a secret.
type field struct {
	value string
	line  int // 0 if the field is absent
}

// UnmarshalYAML implements yaml.Unmarshaler.
func (f *field) UnmarshalYAML(n *yaml.Node) error {
	f.line = n.Line
	return n.Decode(&f.value)
}

func (f field) fault(sentinel error, cause string) error {
	if f.line == 0 {
		return fmt.Errorf("%w: %s", sentinel, cause)
	}
	return fmt.Errorf("%w: line %d: %s", sentinel, f.line, cause)
}

// fromFile reads the current context of a kubeconfig.
func fromFile(path string) (*Client, error) {
	file, err := readFile(path)
	if err != nil {
		return nil, fmt.Errorf("%w: --kubeconfig: %w", block.ErrNotFound, err)
	}
	a, err := loader{dir: filepath.Dir(path), read: readFile}.load(file)
	if err != nil {
		return nil, fmt.Errorf("--kubeconfig %s: %w", path, err)
	}
	return a.client()
}

func readFile(path string) ([]byte, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer func() { _ = f.Close() }()
	b, err := io.ReadAll(io.LimitReader(f, maxFile+1))
	if len(b) > maxFile {
		return nil, fmt.Errorf("the file is larger than %d MiB", maxFile>>20)
	}
	return b, err
}

// loader resolves a kubeconfig and the files that it names.
type loader struct {
	dir  string // base of relative paths
	read func(path string) ([]byte, error)
}

func (l loader) load(file []byte) (access, error) {
	k, err := parseKubeconfig(file)
	if err != nil {
		return access{}, err
	}
	a := access{useProxy: true}
	var cluster, user field
	at, gap := k.Current, "current-context is not set or matches no entry of contexts: choose one with `kubectl config use-context`"
	for _, c := range k.Contexts {
		if c.Name.value == k.Current.value {
			cluster, user = c.Context.Cluster, c.Context.User
			at, gap = cmp.Or(cluster, c.Name), "its cluster matches no entry of clusters"
		}
	}
	var entry clusterEntry
	for _, c := range k.Clusters {
		if c.Name.value == cluster.value {
			entry, at, gap = c.Cluster, c.Name, "its cluster has no server field"
		}
	}
	if entry.Server.value == "" {
		return a, at.fault(block.ErrInvalid, "the current context names no server: "+gap)
	}
	if err := l.cluster(&a, entry); err != nil {
		return a, err
	}
	for _, u := range k.Users {
		if u.Name.value != user.value {
			continue
		}
		if u.User.Exec != nil || u.User.Provider != nil || u.User.Username != "" {
			return a, u.Name.fault(block.ErrUnsupported, "the user authenticates with a helper program or a password, which is not supported: use a token or a certificate")
		}
		if err := l.user(&a, u.User); err != nil {
			return a, err
		}
	}
	return a, nil
}

func (l loader) cluster(a *access, c clusterEntry) (err error) {
	a.server, a.serverName, a.skipVerify = strings.TrimSpace(c.Server.value), c.ServerName, c.SkipVerify
	if _, ok := serverURL(a.server); !ok {
		return c.Server.fault(block.ErrInvalid, "server must be a URL such as https://10.0.0.1:6443")
	}
	if a.ca, err = l.material(c.CAData, c.CA); err != nil {
		return err
	}
	if len(a.ca) > 0 && !x509.NewCertPool().AppendCertsFromPEM(a.ca) {
		return cmp.Or(c.CAData, c.CA).fault(block.ErrInvalid, "the certificate authority is not PEM")
	}
	return nil
}

func (l loader) user(a *access, u userEntry) error {
	a.token = strings.TrimSpace(u.Token.value)
	if u.TokenFile != "" {
		a.tokenFile = l.path(u.TokenFile)
	} else if strings.ContainsFunc(a.token, unicode.IsControl) { // no HTTP request could carry it
		return u.Token.fault(block.ErrInvalid, "the token contains a line break or a control character")
	}
	cert, certErr := l.material(u.CertData, u.Cert)
	key, keyErr := l.material(u.KeyData, u.Key)
	if err := cmp.Or(certErr, keyErr); err != nil || len(cert)+len(key) == 0 {
		return err
	}
	pair, err := tls.X509KeyPair(cert, key)
	if err != nil {
		return cmp.Or(u.CertData, u.Cert, u.KeyData, u.Key).fault(block.ErrInvalid, "the client certificate and key are not a matching PEM pair")
	}
	a.identity = []tls.Certificate{pair}
	return nil
}

// material returns PEM that is given inline as base64, or in a file of its own.
func (l loader) material(data, file field) ([]byte, error) {
	if data.value != "" {
		// YAML folds a wrapped value with spaces.
		b, err := base64.StdEncoding.DecodeString(strings.Join(strings.Fields(data.value), ""))
		if err != nil {
			return nil, data.fault(block.ErrInvalid, "the certificate or key is not base64")
		}
		return b, nil
	}
	if file.value == "" {
		return nil, nil
	}
	b, err := l.read(l.path(file.value))
	if err != nil {
		return nil, file.fault(block.ErrNotFound, "cannot read the certificate or key file: "+withoutPath(err).Error())
	}
	return []byte(text.Normalize(b)), nil // a byte order mark would hide the first certificate
}

func (l loader) path(name string) string {
	if filepath.IsAbs(name) {
		return name
	}
	return filepath.Join(l.dir, name)
}

// parseKubeconfig decodes a kubeconfig. An error has a line number and a cause from a fixed list.
// The YAML library's messages are never passed on, because they can quote a token.
func parseKubeconfig(file []byte) (*kubeconfig, error) {
	file = []byte(text.Normalize(file))
	if len(bytes.TrimSpace(file)) == 0 {
		return nil, fmt.Errorf("%w: the file is empty", block.ErrInvalid)
	}
	var k kubeconfig
	if err := yaml.Unmarshal(file, &k); err != nil {
		line, cause := diagnose(file, err)
		return nil, fmt.Errorf("%w: not a kubeconfig file: line %d: %s", block.ErrInvalid, line, cause)
	}
	return &k, nil
}

// diagnose returns the line and the cause of an error of the YAML library.
func diagnose(file []byte, err error) (line int, cause string) {
	line, message := yamlerr.Locate(file, err)
	// Pasted text has faults that the parser notices only on a later line.
	for i, text := range bytes.SplitAfter(file, []byte("\n"))[:line] {
		text = bytes.TrimLeft(text, " -")
		switch starts := func(s string) bool { return bytes.HasPrefix(text, []byte(s)) }; {
		case starts("#"):
		case starts("```"):
			return i + 1, "a Markdown code fence: remove it"
		case starts("// "):
			return i + 1, "a comment must start with #"
		case starts("\u00a0"), bytes.Contains(text, []byte(":\u00a0")):
			return i + 1, "a non-breaking space: replace it with a plain space"
		case starts("\t") && i+1 == line && strings.Contains(message, "cannot start any token"):
			return line, tabIndent
		}
	}
	return line, causeOf(message)
}

const tabIndent = "a tab is used as indentation: indent with spaces"

// causeOf translates a message of the YAML library.
func causeOf(message string) string {
	for _, c := range []struct{ match, cause string }{
		{"already defined", "a key appears twice in the same block"},
		{"into bool", "expected true or false, without quotes"},
		{"into string", "expected a single value, not a list or a block"},
		{"into []", `expected a list whose items start with "- "`},
		{" into ", `expected "key: value" pairs`},
		{"tab character", tabIndent},
		{"cannot start any token", "a value starts with a reserved character: put it in quotes"},
		{"are not allowed in this context", "wrong indentation, a missing colon on the line before, or a value that needs quotes"},
		{"expected ':'", `expected "key: value": a colon or the space after it is missing, or a long value was wrapped`},
		{"expected key", "wrong indentation, or text after a closing quote"},
		{"expected '-'", "wrong indentation in a list"},
		{"expected ','", "a comma or a closing bracket is missing"},
		{"expected node content", "a value or a closing bracket is missing"},
		{"unexpected end of stream", "a quote is not closed"},
		{"preceding whitespace", "a comment needs a space before #"},
		{"escape", "invalid backslash escape: use single quotes"},
		{"hexadecimal", "invalid backslash escape: use single quotes"},
		{"anchor", "a value that starts with * is not a valid alias: put it in quotes"},
		{"control characters", "the line contains a control character"},
		{"UTF-", "invalid text encoding: save the file as UTF-8"},
	} {
		if strings.Contains(message, c.match) {
			return c.cause
		}
	}
	return "invalid YAML syntax"
}
