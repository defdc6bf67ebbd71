package channel

import (
	"bytes"
	"testing"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// A header that parses survives forwarding, and never gives a plain caller an identity.
func FuzzParseCaller(f *testing.F) {
	f.Add(Caller{}.Header())
	f.Add(Caller{TLS: true}.Header())
	f.Add(Caller{&metapb.Identity{Role: metapb.Identity_NODE, Name: "a:é"}, []byte{1, 2}, true}.Header())
	f.Add(`{"identity":"admin:a","plain":true}`)
	f.Add(`{"identity":"root:a"}`)
	f.Fuzz(func(t *testing.T, header string) {
		c, err := ParseCaller(header)
		if err != nil {
			return
		}
		if !c.TLS && c.Identity != nil {
			t.Errorf("a plain caller is %s", c.Identity.Text())
		}
		again, err := ParseCaller(c.Header())
		if err != nil || again.TLS != c.TLS || !again.Identity.Equal(c.Identity) || !bytes.Equal(again.Fingerprint, c.Fingerprint) {
			t.Errorf("%v became %v, %v", c, again, err)
		}
	})
}
