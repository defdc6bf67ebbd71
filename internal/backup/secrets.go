package backup

import (
	"bytes"
	"cmp"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"strings"
	"unicode"

	"gopkg.in/ini.v1"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
)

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
