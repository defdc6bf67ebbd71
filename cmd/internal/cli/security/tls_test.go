package security

import (
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/units"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestWhatTLSChangesWaitFor(t *testing.T) {
	const day = units.Day
	outdated := func(name string, left time.Duration) *metapb.Credential {
		return &metapb.Credential{Identity: &metapb.Identity{Role: metapb.Identity_NODE, Name: name}, Outdated: true, ExpiresAt: time.Now().Add(left).UnixNano()}
	}
	const behind, down = "server n2 is applying the change", "; server n3 does not answer: start or remove it"
	for name, c := range map[string]struct {
		trust   *metapb.Trust
		awaited func(tlsView) []string
		want    string
	}{
		"enable":  {&metapb.Trust{Mode: metapb.TLSMode_TLS_PREPARING}, tlsView.awaitedBySettings, behind + down},
		"set":     {&metapb.Trust{Mode: metapb.TLSMode_TLS_REQUIRED}, tlsView.awaitedBySettings, behind},
		"rotated": {&metapb.Trust{}, tlsView.awaitedByRotation, ""},
		"rotate": {&metapb.Trust{PreviousCa: []byte{1}}, tlsView.awaitedByRotation,
			behind + down + "; node:a must renew: run `gabion credentials renew` there, or revoke them"},
	} {
		v := viewTLS(&metapb.GetTLSResponse{
			Security: &metapb.Security{Version: 2, Trust: c.trust, Credentials: []*metapb.Credential{outdated("a", day), outdated("expired", -day), outdated("a", day)}},
			Servers:  []*metapb.ServerTLS{{Node: "n1", Version: 2}, {Node: "n2", Version: 1}, {Node: "n3", Problem: "down"}},
		})
		if got := strings.Join(c.awaited(v), "; "); got != c.want {
			t.Errorf("%s waits for %q, want %q", name, got, c.want)
		}
	}
}
