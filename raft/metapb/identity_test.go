package metapb

import "testing"

func FuzzParseIdentity(f *testing.F) {
	for _, text := range []string{"admin:root@n1", "read-only:a:b", "anonymous:a", "node:", "node", "node:a\n"} {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		if id, err := ParseIdentity(text); err == nil && (id.Text() != text || id.GetName() == "") {
			t.Errorf("%q was read as %q", text, id.Text())
		}
	})
}
