package access

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func allRPCs(yield func(string, protoreflect.MethodDescriptor) bool) {
	methods := metapb.File_metadata_proto.Services().Get(0).Methods()
	for i := range methods.Len() {
		if m := methods.Get(i); !yield(string(m.Name()), m) {
			return
		}
	}
}

func TestEveryRPCHasARule(t *testing.T) {
	count := 0
	for name, m := range allRPCs {
		count++
		switch r := rules[name]; {
		case r.allow == 0:
			t.Errorf("%s has no rule: add a row to rules.go", name)
		case (m.IsStreamingServer() || m.IsStreamingClient()) && (!r.Local || r.scope != nil || r.Recorded && name != "ExportMetadata"):
			t.Errorf("%s: streams are not forwarded or scoped, and must record themselves", name)
		}
	}
	if len(rules) != count {
		t.Errorf("%d rules for %d RPCs", len(rules), count)
	}
}

func holdsAttachment(m protoreflect.MessageDescriptor) bool {
	for i := range m.Fields().Len() {
		if inner := m.Fields().Get(i).Message(); inner != nil && holdsAttachment(inner) {
			return true
		}
	}
	return m.Name() == "Attachment"
}

// A new reply that can hold a token must be added to TestWhoObtainsAToken.
func TestRepliesThatCanHoldAToken(t *testing.T) {
	tested := []string{"Attach", "GetAttachment", "GetVolume", "ListVolumes", "ReadMap"}
	for name, m := range allRPCs {
		if holdsAttachment(m.Output()) && rules[name].allow != byPeers && !slices.Contains(tested, name) {
			t.Errorf("the reply of %s can hold an attachment token", name)
		}
	}
}

func TestStrangerHostsAreCountedApart(t *testing.T) {
	var hosts strangerHosts
	var leaves []func()
	for i := range 2 * strangerCallsPerHost {
		leave, err := hosts.enter(t.Context(), &net.TCPAddr{IP: net.IPv4(192, 0, 2, byte(i%2)), Port: 1000 + i})
		testkit.Check(t, err)
		leaves = append(leaves, leave)
	}
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := hosts.enter(ended, &net.TCPAddr{IP: net.IPv4(192, 0, 2, 1)}); !errors.Is(err, block.ErrUnavailable) {
		t.Errorf("a call beyond the limit: %v", err)
	}
	for _, leave := range leaves {
		leave()
	}
	if len(hosts.hosts) > 0 {
		t.Errorf("still counted: %v", hosts.hosts)
	}
}

func TestRecordOmitsDigests(t *testing.T) {
	var text strings.Builder
	g := &Gate{Env: Env{Log: slog.New(slog.NewTextHandler(&text, nil))}}
	g.Audit(Call{RPC: "CreateJoinToken"}, &metapb.CreateJoinTokenRequest{Digest: []byte("hush")}, nil)
	if log := text.String(); !strings.Contains(log, "rpc=CreateJoinToken") || strings.Contains(log, "hush") {
		t.Error(log)
	}
}
