package kube

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

const (
	secret = "s3cret"
	sample = `apiVersion: v1
clusters:
- cluster:
    server: https://127.0.0.1:6443
    insecure-skip-tls-verify: true
  name: lab
contexts:
- context:
    cluster: lab
    user: admin
  name: main
current-context: main
users:
- name: admin
  user:
    token: s3cret
kind: Config
`
)

func load(text string) (access, error) {
	missing := func(path string) ([]byte, error) {
		return nil, &fs.PathError{Op: "open", Path: path, Err: fs.ErrNotExist}
	}
	return loader{read: missing}.load([]byte(text))
}

func withLine(number int, text string) string {
	lines := strings.Split(sample, "\n")
	lines[number-1] = text
	return strings.Join(lines, "\n")
}

// encodings returns text as different editors save it.
func encodings(text string) map[string]string {
	var wide []byte
	for _, r := range "\ufeff" + text {
		wide = binary.LittleEndian.AppendUint16(wide, uint16(r))
	}
	return map[string]string{"LF": text, "CRLF": strings.ReplaceAll(text, "\n", "\r\n"), "BOM": "\ufeff" + text, "UTF-16": string(wide)}
}

var malformed = []struct {
	line        int
	text, cause string
}{
	{1, "\tapiVersion: v1", "tab"},
	{5, "\tinsecure-skip-tls-verify: true", "tab"},
	{16, "\ttoken: s3cret", "tab"},
	{1, `apiVersion: "s3cret`, "quote is not closed"},
	{16, `    token: "s3cret`, "quote is not closed"},
	{1, "```yaml", "code fence"},
	{1, "// s3cret", "comment"},
	{1, "apiVersion:\u00a0v1", "non-breaking space"},
	{16, "    token:\u00a0s3cret", "non-breaking space"},
	{11, " name: s3cret", "indentation"},
	{10, "      user: s3cret", "indentation"},
	{10, "    user s3cret", "colon"},
	{10, "    cluster: s3cret", "twice"},
	{5, "    insecure-skip-tls-verify: s3cret", "true or false"},
	{16, "    token:s3cret", "key: value"},
	{16, "    token: [s3cret]", "single value"},
	{16, `    token: "s3cret"# mine`, "space before #"},
	{16, "    token: *s3cret", "alias"},
	{16, "    token: @s3cret", "reserved character"},
	{16, "    token: !!int s3cret", "invalid YAML"},
	{16, "    token: s3cret\x01", "control character"},
	{16, `    token: "s3cret\nx"`, "line break"},
	{16, `    client-key: "C:\Users\s3cret"`, "backslash"},
	{16, "    client-key: s3cret", "does not exist"},
	{16, "    client-key-data: s3cret", "base64"},
	{16, "    client-key-data: s3cret00", "PEM pair"},
	{5, "    certificate-authority-data: s3cret00", "not PEM"},
	{4, "    server: admin:s3cret@host", "URL"},
	{9, "    cluster: s3cret", "no entry of clusters"},
	{12, "current-context: s3cret", "no entry of contexts"},
}

func TestMalformedKubeconfig(t *testing.T) {
	for _, c := range malformed {
		for encoding, text := range encodings(withLine(c.line, c.text)) {
			_, err := load(text)
			got := fmt.Sprint(err)
			if !strings.Contains(got, fmt.Sprintf("line %d: ", c.line)) || !strings.Contains(got, c.cause) || strings.Contains(got, secret) {
				t.Errorf("%q on line %d, %s: %s", c.text, c.line, encoding, got)
			}
		}
	}
}

func TestKubeconfigSpellings(t *testing.T) {
	texts := encodings(sample)
	texts["token as a block"] = withLine(16, "    token: |\n      s3cret")
	texts["padded server"] = withLine(4, "    server: https://127.0.0.1:6443\u00a0")
	for name, text := range texts {
		if a, err := load(text); err != nil || a.server != "https://127.0.0.1:6443" || a.token != secret || !a.skipVerify {
			t.Errorf("%s: %+v, %v", name, a, err)
		}
	}
	if got, err := (loader{}).material(field{value: "YWJj ZGVm"}, field{}); string(got) != "abcdef" {
		t.Errorf("wrapped base64: %q, %v", got, err)
	}
}

func TestCertificateFileEncodings(t *testing.T) {
	const pem = "-----BEGIN CERTIFICATE-----\n"
	for name, file := range encodings(pem) {
		l := loader{read: func(string) ([]byte, error) { return []byte(file), nil }}
		if got, err := l.material(field{}, field{value: "ca.crt"}); string(got) != pem {
			t.Errorf("%s: %q, %v", name, got, err)
		}
	}
}

func TestKubeconfigSize(t *testing.T) {
	if _, err := load("\n"); !strings.Contains(fmt.Sprint(err), "is empty") {
		t.Error(err)
	}
	path := filepath.Join(t.TempDir(), "kubeconfig")
	testkit.Check(t, errors.Join(os.WriteFile(path, nil, 0o600), os.Truncate(path, maxFile+1)))
	if _, err := Connect(path); !strings.Contains(fmt.Sprint(err), "larger than 16 MiB") {
		t.Error(err)
	}
}

// Any text yields a usable configuration, or an error that does not quote it.
func FuzzKubeconfig(f *testing.F) {
	for _, text := range encodings(sample) {
		f.Add(text)
	}
	for _, c := range malformed {
		f.Add(withLine(c.line, c.text))
	}
	located := regexp.MustCompile(`line [1-9]\d*: |names no server|helper program|is empty`)
	f.Fuzz(func(t *testing.T, text string) {
		a, err := load(text)
		if err == nil {
			if _, err := a.client(); err != nil {
				t.Fatalf("accepted, but unusable: %v", err)
			}
			return
		}
		known := errors.Is(err, block.ErrInvalid) || errors.Is(err, block.ErrNotFound) || errors.Is(err, block.ErrUnsupported)
		if !known || !located.MatchString(err.Error()) || strings.Contains(err.Error(), secret) {
			t.Fatal(err)
		}
	})
}
