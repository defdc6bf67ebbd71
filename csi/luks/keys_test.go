package luks

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

func TestSecrets(t *testing.T) {
	type secret = map[string]string
	dir := t.TempDir()
	testkit.Check(t, os.Mkdir(filepath.Join(dir, "..data"), 0o700)) // as the kubelet mounts a Secret
	testkit.Check(t, os.WriteFile(filepath.Join(dir, currentKey), []byte("default\n"), 0o600))
	testkit.Check(t, os.WriteFile(filepath.Join(dir, previousPrefix), []byte("old"), 0o600))
	tooMany := secret{currentKey: "a"}
	for i := range maxPrevious + 1 {
		tooMany[fmt.Sprint(previousPrefix, i)] = fmt.Sprint(i)
	}
	for name, c := range map[string]struct {
		secret secret
		dir    string
		want   keys
		err    error
	}{
		"default":             {nil, dir, keys{"default", "old"}, nil},
		"no default":          {nil, "", nil, block.ErrPrecondition},
		"the request's first": {secret{currentKey: " a\nb \r\n", "note": ""}, dir, keys{" a\nb "}, nil},
		"mistyped key":        {secret{"password": "a"}, dir, nil, block.ErrPrecondition},
		"several previous":    {secret{currentKey: "c", previousPrefix: "b", previousPrefix + "-2020": "a"}, "", keys{"c", "b", "a"}, nil},
		"previous is current": {secret{currentKey: "a", previousPrefix: "a\n"}, "", keys{"a"}, nil},
		"empty":               {secret{currentKey: "\n"}, dir, nil, block.ErrInvalid},
		"too long":            {secret{currentKey: strings.Repeat("a", maxPassphrase+1)}, "", nil, block.ErrInvalid},
		"too many":            {tooMany, "", nil, block.ErrInvalid},
	} {
		if got, err := New(Config{SecretDir: c.dir}).secretsOf(c.secret, ""); !errors.Is(err, c.err) || !slices.Equal(got.passphrases, c.want) {
			t.Errorf("%s: got %d keys and %v, want %d and %v", name, len(got.passphrases), err, len(c.want), c.err)
		}
	}
}

// The same bytes give the same passphrase in a key file and in a Secret, and it never prints.
func FuzzPassphrase(f *testing.F) {
	for _, text := range []string{"", "a", "a\r\n\n", "\x00\xff\na", strings.Repeat("a", maxPassphrase) + "\nb"} {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		path := filepath.Join(t.TempDir(), "key")
		testkit.Check(t, os.WriteFile(path, []byte(text), 0o600))
		secret, _ := ReadKeyFiles(path, nil)
		ofFile, _ := parseKeys(secret)
		ofSecret, err := parseKeys(map[string]string{currentKey: text})
		if !slices.Equal(ofFile, ofSecret) || err == nil && fmt.Sprintf("%q", ofSecret) != "[(secret)]" {
			t.Errorf("%q gives %q in a file and %q in a Secret", text, ofFile, ofSecret)
		}
	})
}
