package service

import (
	"slices"
	"testing"

	"google.golang.org/protobuf/reflect/protoreflect"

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
			t.Errorf("%s has no rule: add a row to access_rules.go", name)
		case (m.IsStreamingServer() || m.IsStreamingClient()) && (!r.local || r.scope != nil || r.recorded && name != "ExportMetadata"):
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
