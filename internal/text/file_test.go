package text

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
)

func TestNormalize(t *testing.T) {
	for file, want := range map[string]string{
		"": "", "\ufeff": "", "a\r\nb\rc\n": "a\nb\nc\n", "\ufeffa\n\ufeffb\n": "a\nb\n", "caf\xe9": "caf\xe9",
		testkit.UTF16("é🧱\r\n"): "é🧱\n", "\xfe\xff\x00a": "a", testkit.UTF16("a\n") + testkit.UTF16("b"): "a\nb",
		"\xff\xfea\x00b": "a\ufffd",
	} {
		if got := Normalize([]byte(file)); got != want {
			t.Errorf("%q: got %q, want %q", file, got, want)
		}
	}
}

func TestReadRegularFile(t *testing.T) {
	dir := t.TempDir()
	testkit.Check(t, os.WriteFile(filepath.Join(dir, "fits"), []byte("ab\r\n"), 0o600))
	testkit.Check(t, os.WriteFile(filepath.Join(dir, "long"), []byte("abcde"), 0o600))
	testkit.Check(t, syscall.Mkfifo(filepath.Join(dir, "pipe"), 0o600))
	if got, err := ReadRegularFile(filepath.Join(dir, "fits"), 4); got != "ab\n" || err != nil {
		t.Errorf("got %q, %v", got, err)
	}
	for name, cause := range map[string]string{"long": "larger than 4B", "pipe": "not a regular file", "absent": "no such file"} {
		_, err := ReadRegularFile(filepath.Join(dir, name), 4)
		if _, ok := errors.AsType[*fs.PathError](err); !ok || !strings.Contains(err.Error(), cause) {
			t.Errorf("%s: got %v, want %q", name, err, cause)
		}
	}
}
