package storagenode

import (
	"context"
	"crypto/sha256"
	"crypto/tls"
	"encoding/base64"
	"errors"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestOwnerGuard(t *testing.T) {
	token := []byte("0123456789abcdef")
	digest := sha256.Sum256(token)
	export := block.NewUUID().String() + "/" + base64.RawURLEncoding.EncodeToString(token) + "/1/1"
	attached := []*metapb.Attachment{{Node: "reader"}, {Node: "n1", TokenDigest: digest[:], CreatedAt: 100}}
	node := func(name string) *metapb.Identity { return &metapb.Identity{Role: metapb.Identity_NODE, Name: name} }
	for name, c := range map[string]struct {
		caller         *metapb.Identity
		expired        time.Time
		known, current []*metapb.Attachment
		leader, want   error
	}{
		"the owner, without a leader":       {caller: node("n1"), known: attached, leader: block.ErrUnavailable},
		"the owner, at a lagging server":    {caller: node("n1"), current: attached},
		"another consumer of the volume":    {caller: node("reader"), known: attached, want: block.ErrPermission},
		"another node, at a lagging server": {caller: node("n2"), current: attached, want: block.ErrPermission},
		"an owner that cannot be looked up": {caller: node("n2"), leader: context.DeadlineExceeded, want: block.ErrUnavailable},
		"a volume for the primary to miss":  {caller: node("n2"), leader: block.ErrNotFound},
		"expired after the attachment":      {caller: node("n1"), expired: time.Unix(0, 100), known: attached},
		"expired before the attachment":     {caller: node("n1"), expired: time.Unix(0, 99), known: attached, want: block.ErrPermission},
		"expired, of another node":          {caller: node("reader"), expired: time.Unix(0, 100), known: attached, want: block.ErrPermission},
		"expired, and detached":             {caller: node("n1"), expired: time.Unix(0, 100), want: block.ErrPermission},
		"an admin":                          {caller: &metapb.Identity{Role: metapb.Identity_ADMIN, Name: "n2"}, known: attached},
	} {
		guard := ownerGuard{
			identify: func(*tls.ConnectionState) (*metapb.Identity, time.Time, error) { return c.caller, c.expired, nil },
			known:    func(block.VolumeID) []*metapb.Attachment { return c.known },
			current:  func(context.Context, block.VolumeID) ([]*metapb.Attachment, error) { return c.current, c.leader },
		}
		if err := guard.check(t.Context(), export, nil); !errors.Is(err, c.want) {
			t.Errorf("%s: got %v, want %v", name, err, c.want)
		}
	}
}
