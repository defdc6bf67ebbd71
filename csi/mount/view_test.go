package mount

import (
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
)

// A view is recognised from any mount namespace, and no other loop device is taken for one.
func FuzzParseView(f *testing.F) {
	want := view{Volume: block.VolumeID{UUID: block.NewUUID()}, Of: Number{Major: 43, Minor: 32}}
	for text, isView := range map[string]bool{
		"/dev/" + want.named(viewPrefix) + " (deleted)\n": true,
		"/" + want.named(viewPrefix) + " (deleted)\n":     true,
		"/dev/" + want.named(viewPrefix) + ".img\n":       false,
		"/" + want.named(viewPrefix) + "/disk\n":          false,
		"/dev/nbd1\n":                                     false,
		"":                                                false,
	} {
		if got, ok := parseView(text); ok != isView || ok && got != want {
			f.Errorf("%q: %+v, %t", text, got, ok)
		}
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		if v, ok := parseView(text); ok && !strings.Contains(text, v.named(viewPrefix)) {
			t.Errorf("%q is taken for %s", text, v.named(viewPrefix))
		}
	})
}
