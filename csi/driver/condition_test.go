package driver

import (
	"testing"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/csi/driver/drivertest"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// The encoding matches that of the removed message, and survives a round trip.
func TestCondition(t *testing.T) {
	in := &csispec.ListVolumesResponse_VolumeStatus{PublishedNodeIds: []string{"n1"}}
	if _, _, ok := drivertest.Condition(in); ok {
		t.Error("there is one before it was set")
	}
	SetCondition(in, true, "A.")
	wire, err := proto.Marshal(in)
	testkit.Check(t, err)
	if want := "\x0a\x02n1\x12\x06\x08\x01\x12\x02A."; string(wire) != want {
		t.Errorf("%q, not %q", wire, want)
	}
	out := &csispec.ListVolumesResponse_VolumeStatus{}
	testkit.Check(t, proto.Unmarshal(wire, out))
	if abnormal, message, ok := drivertest.Condition(out); !abnormal || message != "A." || !ok || out.GetPublishedNodeIds()[0] != "n1" {
		t.Errorf("%v %q %v", abnormal, message, ok)
	}
	well := &csispec.NodeGetVolumeStatsResponse{}
	SetCondition(well, false, "")
	if abnormal, message, ok := drivertest.Condition(well); abnormal || message == "" || !ok {
		t.Errorf("%v %q %v", abnormal, message, ok)
	}
}
