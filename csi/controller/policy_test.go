package controller

import (
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// A parameter that Policy lacks would be accepted in a StorageClass and then ignored.
func TestPolicyConversionKeepsEveryValue(t *testing.T) {
	for _, row := range metapb.PolicyParameters() {
		if row.Values == nil { // a valid name and a valid rate
			row.Values = []string{"3000"}
		}
		for _, value := range row.Values {
			want := &metapb.Policy{}
			row.Set(want, value)
			if got := PolicyFromProto(want).Proto(); !proto.Equal(got, want) {
				t.Errorf("%s=%s becomes {%v}: add it to Policy and to both conversions", row.Key, value, got)
			}
		}
	}
}
