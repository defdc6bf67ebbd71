package targets

import (
	"errors"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const sample = `# Backup targets
targets:
  default:
    url: /mnt/backups
    init: true
  offsite:
    url: s3://acme-backups/prod
    endpoint: https://s3.example.com
    region: eu-1
    addressing: virtual
    ca-file: /etc/ca.crt
    credentials-file: offsite.credentials
    key-file: keys/offsite
    min-age: 14d
    scrub-interval: 0
`

func read(t *testing.T, dir, text string) (Set, error) {
	t.Helper()
	path := filepath.Join(dir, "targets.yaml")
	testkit.Check(t, os.WriteFile(path, []byte(text), 0o600))
	return Read(path)
}

func TestRead(t *testing.T) {
	dir := t.TempDir()
	want := Set{
		"default": {backup.Target{URL: "/mnt/backups", Init: true}, 7 * 24 * time.Hour, backup.DefaultScrubInterval},
		"offsite": {backup.Target{
			URL: "s3://acme-backups/prod", Endpoint: "https://s3.example.com", Region: "eu-1", Addressing: "virtual",
			CAFile: "/etc/ca.crt", CredentialsFile: filepath.Join(dir, "offsite.credentials"), KeyFile: filepath.Join(dir, "keys/offsite"),
		}, 14 * 24 * time.Hour, 0},
	}
	for name, text := range map[string]string{
		"plain":            sample,
		"from Windows":     "\ufeff" + strings.ReplaceAll(sample, "\n", "\r\n"),
		"UTF-16":           testkit.UTF16(sample),
		"document markers": "---\n" + sample + "---\n",
	} {
		if got, err := read(t, dir, text); err != nil || !maps.Equal(got, want) {
			t.Errorf("%s: got %+v, %v", name, got, err)
		}
	}
	if _, err := want.Get("ofsite"); !errors.Is(err, block.ErrNotFound) || !strings.Contains(err.Error(), "default, offsite") {
		t.Errorf("an unknown name: %v", err)
	}
}

// mistakes maps a file to a part of its error.
var mistakes = map[string]string{
	"# nothing\n":                                   "the file is empty",
	"SECRET":                                        `line 1: the file must consist of "key: value" lines`,
	"default:\n  url: /a":                           `line 1: the only top-level key is "targets"`,
	"targets:\n- url: /a":                           `line 2: "targets" must consist of`,
	"targets:\n\ta: {}":                             "indented with spaces",
	"targets:\n  a: {url: \"/a}\n\n  b:\n":          "line 2: found unexpected end of stream",
	"targets:\n  a:\n  b\n\n  c:\n":                 "line 3: could not find expected ':'",
	"targets:\n  a: {url: /a}# SECRET":              "line 2: found a comment without preceding whitespace",
	"targets:\n  a: \x01":                           "line 2: control characters",
	"targets:\n  SECRET: {url: /a}":                 "line 2: a target's name",
	"targets:\n  a:\n":                              `line 2: target "a" needs a url`,
	"targets:\n  a: {url: SECRET}":                  "absolute path",
	"targets:\n  a: {url: *SECRET}":                 "put it in quotes",
	"targets:\n  a: {url: 's3://id:SECRET@bucket'}": "only a bucket and a prefix",
	"targets:\n  a: {url: 's3://bucket', endpoint: 'http://id:SECRET@h'}": "without credentials",
	"targets:\n  a: {url: /a}\n  a: {url: /b}":                            "line 3: the key repeats that of line 2",
	"targets:\n  a: {url: /a}\n---\ntargets:\n":                           "a second YAML document",
	"targets:\n  a:\n    url: /a\n    secret-access-key: SECRET":          `line 4: unknown setting "secret-access-key"`,
	"targets:\n  a:\n    url: /a\n    key-file:\n":                        "line 4: key-file needs one value",
	"targets:\n  a: {url: /a, min-age: 30}":                               "min-age must be a duration with a unit",
	"targets:\n  a: {url: /a, min-age: -1h}":                              "min-age must be",
	"targets:\n  a: {url: /a, init: SECRET}":                              "init must be true or false",
}

func TestMistakesAreNamedWithoutValues(t *testing.T) {
	dir := t.TempDir()
	for text, want := range mistakes {
		set, err := read(t, dir, text)
		if set != nil || !errors.Is(err, block.ErrInvalid) || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "SECRET") {
			t.Errorf("%q: got %v, want %q", text, err, want)
		}
	}
	if _, err := read(t, dir, sample+strings.Repeat("#", maxFileSize)); err == nil || !strings.Contains(err.Error(), "larger than") {
		t.Errorf("a large file: %v", err)
	}
	if _, err := Read(dir); err == nil || !strings.Contains(err.Error(), "not a regular file") {
		t.Errorf("a directory: %v", err)
	}
}

func FuzzParse(f *testing.F) {
	f.Add([]byte(sample))
	f.Add([]byte("targets: &a\n  b: *a\n"))
	for text := range mistakes {
		f.Add([]byte(text))
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		set, err := parse(data, "/etc")
		if err != nil {
			return
		}
		for name, target := range set {
			if metapb.ValidateBackupTarget(name) != nil || target.Validate() != nil || target.MinAge < 0 || target.KeyFile != "" && !filepath.IsAbs(target.KeyFile) {
				t.Errorf("it accepted %q: %+v", name, target)
			}
		}
	})
}
