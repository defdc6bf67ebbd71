package backup

import (
	"bytes"
	"cmp"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/url"
	"os"
	"regexp"
	"slices"
	"strings"
	"unicode"

	"github.com/minio/minio-go/v7/pkg/s3utils"
	"gopkg.in/ini.v1"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
)

// Target says where a repository is. It names the files that hold secrets, and holds none itself.
type Target struct {
	// URL is a directory, or s3://bucket/prefix.
	URL string `json:"url" yaml:"url"`
	// Endpoint is the S3 server, as http(s)://host:port. The default is $AWS_ENDPOINT_URL_S3,
	// $AWS_ENDPOINT_URL, or Amazon S3.
	Endpoint string `json:"endpoint,omitempty" yaml:"endpoint"`
	// Region defaults to $AWS_REGION, $AWS_DEFAULT_REGION, or what the server reports.
	Region string `json:"region,omitempty" yaml:"region"`
	// Addressing says where requests name the bucket: "path", "virtual" (in the host name), or
	// "auto", the default, which is virtual for Amazon, Google and Alibaba.
	Addressing string `json:"addressing,omitempty" yaml:"addressing"`
	// CAFile holds PEM certificates that replace the system's roots.
	CAFile string `json:"ca-file,omitempty" yaml:"ca-file"`
	// CredentialsFile is an AWS shared credentials file. Without one, the keys come from
	// $AWS_ACCESS_KEY_ID, $AWS_SECRET_ACCESS_KEY and $AWS_SESSION_TOKEN.
	CredentialsFile string `json:"credentials-file,omitempty" yaml:"credentials-file"`
	// KeyFile holds the key or passphrase of an encrypted repository.
	KeyFile string `json:"key-file,omitempty" yaml:"key-file"`
	// Init lets OpenOrCreate make the missing parents of a directory.
	Init bool `json:"init,omitempty" yaml:"init"`
}

const (
	s3Scheme = "s3://"

	autoAddressing    = "auto"
	pathAddressing    = "path"
	virtualAddressing = "virtual"
)

var (
	prefixPattern = regexp.MustCompile(`^([A-Za-z0-9_=-][A-Za-z0-9._=-]*/)*$`)
	regionPattern = regexp.MustCompile(`^[A-Za-z0-9._-]{0,64}$`)
)

// String returns the URL, unless it is invalid: then it might hold a password.
func (t Target) String() string {
	if _, _, err := parseS3URL(t.URL); err != nil && !t.IsDir() {
		return "(invalid URL)"
	}
	return t.URL
}

// IsDir reports whether the target is a directory.
func (t Target) IsDir() bool {
	return !strings.Contains(t.URL, "://") && !strings.HasPrefix(strings.ToLower(t.URL), "s3:")
}

// Validate checks the fields, without reading a file or contacting a server.
func (t Target) Validate() error {
	switch {
	case strings.TrimSpace(t.URL) == "":
		return fmt.Errorf("%w: the backup target is empty; give a directory or s3://BUCKET/PREFIX", block.ErrInvalid)
	case t.IsDir() && t.Endpoint+t.Region+t.Addressing+t.CAFile+t.CredentialsFile != "":
		return fmt.Errorf("%w: backup target %s is a directory, which takes no endpoint, region, addressing, CA file or credentials; a bucket is written s3://BUCKET/PREFIX", block.ErrInvalid, t)
	case t.IsDir():
		return nil
	case !regionPattern.MatchString(t.Region):
		return fmt.Errorf("%w: the S3 region must be a name such as eu-west-1", block.ErrInvalid)
	case !slices.Contains([]string{"", autoAddressing, pathAddressing, virtualAddressing}, t.Addressing):
		return fmt.Errorf("%w: the S3 addressing must be auto, path or virtual", block.ErrInvalid)
	}
	if _, _, err := parseS3URL(t.URL); err != nil || t.Endpoint == "" {
		return err
	}
	endpoint, err := parseEndpoint(t.Endpoint)
	if err == nil && endpoint.Scheme == "http" && t.CAFile != "" {
		return fmt.Errorf("%w: a CA file needs an https endpoint", block.ErrInvalid)
	}
	if err == nil && t.Addressing == virtualAddressing && net.ParseIP(endpoint.Hostname()) != nil {
		return fmt.Errorf("%w: virtual addressing needs an endpoint with a host name; use path with an IP address", block.ErrInvalid)
	}
	return err
}

// endpoint returns "" for Amazon S3.
func (t Target) endpoint() string {
	return cmp.Or(t.Endpoint, getenv("AWS_ENDPOINT_URL_S3"), getenv("AWS_ENDPOINT_URL"))
}

func (t Target) region() string {
	return cmp.Or(t.Region, getenv("AWS_REGION"), getenv("AWS_DEFAULT_REGION"))
}

// parseS3URL returns the bucket, and a prefix that is empty or ends in a slash. Its errors do not
// quote the text, in case someone put credentials into it.
func parseS3URL(text string) (bucket, prefix string, err error) {
	rest, ok := strings.CutPrefix(text, s3Scheme)
	bucket, prefix, _ = strings.Cut(strings.TrimRight(rest, "/")+"/", "/")
	switch {
	case !ok:
		err = fmt.Errorf("%w: a backup target is a directory or s3://BUCKET/PREFIX", block.ErrInvalid)
	case strings.ContainsAny(rest, "@:?#"):
		err = fmt.Errorf("%w: an s3:// URL holds only a bucket and a prefix; give the endpoint separately, and credentials in a file or the environment", block.ErrInvalid)
	case s3utils.CheckValidBucketName(bucket) != nil:
		err = fmt.Errorf("%w: the s3:// URL must begin with a bucket name of 3 to 63 letters, digits, dots and hyphens", block.ErrInvalid)
	case len(prefix) > 512 || !prefixPattern.MatchString(prefix):
		err = fmt.Errorf("%w: the prefix of the s3:// URL may have 512 letters, digits and . _ = - /, and no part of it may be empty or begin with a dot", block.ErrInvalid)
	}
	return bucket, prefix, err
}

// parseEndpoint accepts a server's URL, or a host alone, which means https.
func parseEndpoint(text string) (*url.URL, error) {
	if !strings.Contains(text, "://") {
		text = "https://" + text
	}
	u, err := url.Parse(text)
	if err != nil || u.Scheme != "http" && u.Scheme != "https" || u.Hostname() == "" ||
		u.User != nil || strings.Trim(u.Path, "/")+u.RawQuery+u.Fragment != "" {
		return nil, fmt.Errorf("%w: the S3 endpoint must be https://HOST[:PORT] or http://HOST[:PORT], without credentials or a path", block.ErrInvalid)
	}
	return u, nil
}

const (
	maxSmallFile = 1 << 20
	minSecret    = 16 // bytes of a key or passphrase
)

// loadSecret reads a key file. It ignores what editors add: a byte order mark and final line ends.
// Those rules are part of the format, and the key may be binary, so the file is not decoded as text.
func loadSecret(name string) ([]byte, error) {
	if name == "" {
		return nil, nil
	}
	data, err := text.ReadBytes(name, maxSmallFile)
	if err != nil {
		return nil, fmt.Errorf("%w: key file: %v", block.ErrInvalid, err)
	}
	secret := bytes.TrimRight(bytes.TrimPrefix(data, []byte("\ufeff")), "\r\n")
	if len(secret) < minSecret {
		return nil, fmt.Errorf("%w: key file %s holds fewer than %d bytes; make a key with `head -c 32 /dev/urandom | base64`", block.ErrInvalid, name, minSecret)
	}
	return secret, nil
}

func loadCAs(name string) (*x509.CertPool, error) {
	content, err := text.ReadFile(name, maxSmallFile)
	if err != nil {
		return nil, fmt.Errorf("%w: CA file: %v", block.ErrInvalid, err)
	}
	roots := x509.NewCertPool()
	if !roots.AppendCertsFromPEM([]byte(content)) {
		return nil, fmt.Errorf("%w: CA file %s holds no PEM certificate", block.ErrInvalid, name)
	}
	return roots, nil
}

type accessKeys struct{ id, secret, token string }

// getenv returns a variable without the final line end that a Secret made from a file gives it.
func getenv(name string) string { return strings.TrimSpace(text.Normalize([]byte(os.Getenv(name)))) }

// loadAccessKeys reads the file, or the environment if there is none. It asks no service for keys.
func loadAccessKeys(name string) (accessKeys, error) {
	if name == "" {
		keys, err := accessKeysIn(func(setting string) []string { return []string{getenv(setting)} }, unicode.IsControl)
		if err != nil {
			return accessKeys{}, fmt.Errorf("%w: no S3 credentials: %v; give a credentials file, or set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY", block.ErrInvalid, err)
		}
		return keys, nil
	}
	content, err := text.ReadFile(name, maxSmallFile)
	if err != nil {
		return accessKeys{}, fmt.Errorf("%w: credentials file: %v", block.ErrInvalid, err)
	}
	keys, err := parseAccessKeys(content)
	if err != nil {
		return accessKeys{}, fmt.Errorf("%w: credentials file %s: %v", block.ErrInvalid, name, err)
	}
	return keys, nil
}

// parseAccessKeys reads the default profile of an AWS shared credentials file. Lines before the
// first section belong to that profile, and may be a shell's export lines.
func parseAccessKeys(content string) (accessKeys, error) {
	// A secret may contain #, ; and backquotes, and may end with a backslash. No option stops the
	// parser from taking a backquote for a quote, so another character stands in for it.
	const backquote = "\ue000"
	options := ini.LoadOptions{KeyValueDelimiters: "=", SpaceBeforeInlineComment: true, IgnoreContinuation: true, AllowShadows: true}
	file, err := ini.LoadSources(options, []byte("[default]\n"+strings.ReplaceAll(content, "`", backquote)))
	if err != nil { // it quotes the line, which may hold a secret
		return accessKeys{}, errors.New("a line is neither [PROFILE] nor NAME = VALUE, or the file is not text in UTF-8")
	}
	values := map[string][]string{}
	for _, section := range file.Sections() {
		if strings.TrimSpace(section.Name()) != "default" {
			continue
		}
		for _, key := range section.Keys() {
			setting := strings.ToUpper(strings.TrimSpace(strings.TrimPrefix(key.Name(), "export ")))
			for _, value := range key.ValueWithShadows() {
				values[setting] = append(values[setting], strings.ReplaceAll(value, backquote, "`"))
			}
		}
	}
	// In a file, other characters come from an editor or from a mistake in the syntax.
	unusual := func(r rune) bool { return r <= ' ' || r > '~' }
	keys, err := accessKeysIn(func(setting string) []string { return values[setting] }, unusual)
	if err != nil {
		return accessKeys{}, fmt.Errorf("in the profile [default], %w", err)
	}
	return keys, nil
}

// accessKeysIn checks the values that a source has for each setting. Its errors quote no value.
func accessKeysIn(valuesOf func(setting string) []string, refused func(rune) bool) (keys accessKeys, _ error) {
	for _, s := range []struct {
		name  string
		value *string
	}{{"AWS_ACCESS_KEY_ID", &keys.id}, {"AWS_SECRET_ACCESS_KEY", &keys.secret}, {"AWS_SESSION_TOKEN", &keys.token}} {
		values := valuesOf(s.name)
		switch *s.value = cmp.Or(values...); {
		case len(values) > 1:
			return accessKeys{}, fmt.Errorf("%s is set more than once", s.name)
		case *s.value == "" && s.value != &keys.token:
			return accessKeys{}, fmt.Errorf("%s is missing", s.name)
		case strings.ContainsFunc(*s.value, refused):
			return accessKeys{}, fmt.Errorf("%s has white space or a character that is not printable ASCII", s.name)
		}
	}
	return keys, nil
}
