package share

import (
	"encoding/json"
	"errors"
	"reflect"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/nfsoption"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestOptionsAreDivided(t *testing.T) {
	got := testkit.Must(parseOptions(" XFS", []string{"discard,noexec,actimeo=1", "ro,,nouuid", `context="u:r:own:s0:c1,c2"`, `context="u:r:pod:s0"`}))
	want := options{
		attributes: unix.MOUNT_ATTR_NOEXEC, readOnly: true, client: []string{"actimeo=1", "context=u:r:own:s0:c1,c2"},
		exporter: []string{"discard", "nouuid", "", ""},
	}
	if !reflect.DeepEqual(got, want) {
		t.Errorf("got %+v", got)
	}
	for _, flag := range []string{"soft", "nolock", "nfsvers=3", "addr=192.0.2.1", "actimeo=1x", `context="a,soft`} {
		if _, err := parseOptions("", []string{"noac", flag}); !errors.Is(err, block.ErrInvalid) || !strings.Contains(err.Error(), "mount flag 2") {
			t.Errorf("%s: %v", flag, err)
		}
	}
}

func FuzzOptions(f *testing.F) {
	f.Add(`noac,context="a:b:c:d,e",ro`)
	f.Fuzz(func(t *testing.T, flag string) {
		o, err := parseOptions("ext4", []string{flag})
		for _, word := range o.client {
			if err == nil && !nfsoption.Permitted(word) && !strings.HasPrefix(word, "context=") {
				t.Errorf("the client gets %q", word)
			}
		}
	})
}

func FuzzRecord(f *testing.F) {
	f.Add(testkit.Must(json.Marshal(newRecord(block.VolumeID{UUID: block.UUID{1}}, "/staging", nil))))
	f.Add([]byte(`{"secrets": {"passphrase": ["hidden"]}}`))
	f.Fuzz(func(t *testing.T, b []byte) {
		if r, _, err := parseRecord(b); err == nil && !r.Relay.IsLoopback() || err != nil && strings.Contains(err.Error(), "hidden") {
			t.Errorf("%+v, %v", r, err)
		}
	})
}

func TestGraceWaitsForLiveHosts(t *testing.T) {
	state := &metapb.ShareState{Silent: []string{"restarting", "dead"}, Share: &metapb.Share{Clients: []*metapb.ShareClient{
		{Id: "reporting"}, {Id: "leaving", Revoking: true}, {Id: "restarting", Address: "127.0.0.1:1"}, {Id: "dead"},
	}}}
	for owner, gone := range map[string]bool{"reporting": false, "restarting": false, "leaving": true, "dead": true, "removed": true} {
		if allGone(t.Context(), state, []string{"Linux NFSv4.2 dead", "Linux NFSv4.2 " + owner}) != gone {
			t.Errorf("a client that is %s: gone is not %t", owner, gone)
		}
	}
}
