package client_test

import (
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/nbd/client"
)

// A target uses TLS exactly if its scheme says so.
func FuzzParseURI(f *testing.F) {
	for _, uri := range []string{"nbd://h/a", "NBDS://h/a", "nbds://[::1]/a?tls-certificates=%zz", "nbds+unix:///a?socket=s&tls-hostname=h"} {
		f.Add(uri)
	}
	f.Fuzz(func(t *testing.T, uri string) {
		target, err := client.ParseURI(uri)
		if err == nil && (target.TLS != nil) != strings.HasPrefix(strings.ToLower(uri), "nbds") {
			t.Errorf("%q has the policy %v", uri, target.TLS)
		}
	})
}
