package backup

import (
	"bytes"
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
)

const (
	maxSmallFile = 1 << 20
	minSecret    = 16 // bytes of a key or passphrase
	byteOrder    = "\ufeff"
)

func readSmallFile(what, name string) ([]byte, error) {
	f, err := os.Open(name)
	if err != nil {
		return nil, fmt.Errorf("%w: %s: %v", block.ErrInvalid, what, err)
	}
	defer f.Close()
	data, err := io.ReadAll(io.LimitReader(f, maxSmallFile+1))
	if err != nil {
		return nil, fmt.Errorf("%w: %s: %v", block.ErrInvalid, what, err)
	}
	if len(data) > maxSmallFile {
		return nil, fmt.Errorf("%w: %s %s is larger than 1 MiB", block.ErrInvalid, what, name)
	}
	return data, nil
}

// loadSecret reads a key file. It ignores what editors add: a byte order mark and final line ends.
func loadSecret(name string) ([]byte, error) {
	if name == "" {
		return nil, nil
	}
	data, err := readSmallFile("key file", name)
	if err != nil {
		return nil, err
	}
	secret := bytes.TrimRight(bytes.TrimPrefix(data, []byte(byteOrder)), "\r\n")
	if len(secret) < minSecret {
		return nil, fmt.Errorf("%w: key file %s holds fewer than %d bytes; make a key with `head -c 32 /dev/urandom | base64`", block.ErrInvalid, name, minSecret)
	}
	return secret, nil
}

type accessKeys struct{ id, secret, token string }

// loadAccessKeys reads the file, or the environment if there is none. It asks no service for keys.
func loadAccessKeys(name string) (accessKeys, error) {
	if name == "" {
		keys := accessKeys{os.Getenv("AWS_ACCESS_KEY_ID"), os.Getenv("AWS_SECRET_ACCESS_KEY"), os.Getenv("AWS_SESSION_TOKEN")}
		if keys.id == "" || keys.secret == "" {
			return accessKeys{}, fmt.Errorf("%w: no S3 credentials; give a credentials file, or set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY", block.ErrInvalid)
		}
		return keys, nil
	}
	data, err := readSmallFile("credentials file", name)
	if err != nil {
		return accessKeys{}, err
	}
	keys, err := parseAccessKeys(string(data))
	if err != nil {
		return accessKeys{}, fmt.Errorf("credentials file %s: %w", name, err)
	}
	return keys, nil
}

// parseAccessKeys reads the default profile of an AWS shared credentials file. Lines before the
// first section belong to that profile. Errors quote nothing.
func parseAccessKeys(text string) (accessKeys, error) {
	var keys accessKeys
	fields := map[string]*string{"aws_access_key_id": &keys.id, "aws_secret_access_key": &keys.secret, "aws_session_token": &keys.token}
	profile := "default"
	for i, line := range strings.Split(strings.TrimPrefix(text, byteOrder), "\n") {
		line = strings.TrimSpace(line)
		name, value, assigns := strings.Cut(line, "=")
		field := fields[strings.ToLower(strings.TrimSpace(name))]
		value = strings.Trim(strings.TrimSpace(value), `"'`)
		switch {
		case line == "" || line[0] == '#' || line[0] == ';':
		case line[0] == '[' && strings.HasSuffix(line, "]"):
			profile = strings.TrimSpace(line[1 : len(line)-1])
		case !assigns:
			return accessKeys{}, fmt.Errorf("%w: line %d is neither [PROFILE] nor NAME = VALUE", block.ErrInvalid, i+1)
		case profile != "default" || field == nil:
		case *field != "":
			return accessKeys{}, fmt.Errorf("%w: line %d repeats a setting", block.ErrInvalid, i+1)
		case strings.ContainsFunc(value, func(r rune) bool { return r <= ' ' || r > '~' }):
			return accessKeys{}, fmt.Errorf("%w: the value in line %d has a space or a character that is not printable ASCII", block.ErrInvalid, i+1)
		default:
			*field = value
		}
	}
	if keys.id == "" || keys.secret == "" {
		return accessKeys{}, fmt.Errorf("%w: the profile [default] needs aws_access_key_id and aws_secret_access_key", block.ErrInvalid)
	}
	return keys, nil
}
