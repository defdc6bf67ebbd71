package keytext

import (
	"encoding/base64"
	"math/rand/v2"
	"strings"
	"testing"
)

const key = "c2VjcmV0IGtleSBvZiB0aGUgdGVzdA=="

var kinds = map[string]string{
	key: "", key + "\n" + key: "", "correct horse battery": "", "пароль größer 密码": "", "gr\xf6sser als zwanzig Zeichen": "",
	"\xff\xfe\x91\x03\r\xc4\x88\x10\xf7\x00\x9a\x1b\xe0\x7f\xb2 ": "",

	key + " ": "white space", key + "\t": "white space", key + "\n  ": "blank line", "\n" + key: "blank line", " " + key: "white space",
	key + " \n" + key: "white space", key + "\u00a0": "white space", "gr\xf6sser als zwanzig Zeichen ": "white space",
	key + "\r\n" + key: "carriage return", key + "\u200b": "zero-width", "\ufeff" + key: "byte order mark", "a\u00a0b": "no-break",
	key + "\x00": "control", key + "\x1a": "control", "a\tb": "tab", key + "\ufe0f": "zero-width", "a\u00adb": "zero-width",
	"sixteen letters!\x00": "control", "short\x1a": "control", "gr\xf6sser": "",
	"\xff\xfek\x00e\x00y\x00\r\x00\n\x00": "UTF-16", "\xfe\xff\x00k\x00e\x00y\x00": "UTF-16", "k\x00e\x00y\x00": "UTF-16",
	"\xff\xfe\x3f\x04\x30\x04\r\x00\n\x00": "UTF-16",
}

func TestInvisible(t *testing.T) {
	for text, want := range kinds {
		if got := Invisible(text); (got == "") != (want == "") || !strings.Contains(got, want) {
			t.Errorf("%q: got %q, want %q", text, got, want)
		}
	}
}

func TestRandomKeysAreUsable(t *testing.T) {
	random := rand.NewChaCha8([32]byte{})
	for i := range 100_000 {
		p := make([]byte, 16<<(i%3))
		random.Read(p)
		if got := Invisible(string(p)); got != "" {
			t.Fatalf("%x has %s", p, got)
		}
	}
}

func FuzzInvisible(f *testing.F) {
	for text := range kinds {
		f.Add([]byte(text))
	}
	f.Fuzz(func(t *testing.T, p []byte) {
		Invisible(string(p))
		if text := base64.StdEncoding.EncodeToString(p); Invisible(text) != "" || Invisible(text+" ") == "" {
			t.Errorf("%q is refused, or accepted with a final space", text)
		}
	})
}
