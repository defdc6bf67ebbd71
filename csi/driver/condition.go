package driver

import (
	"cmp"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
)

// CSI 1.13 replaced VolumeCondition with volume health. Kubernetes and its sidecars still request
// the condition, so the driver reports both. The bindings no longer define these values.
const (
	ControllerVolumeCondition csispec.ControllerServiceCapability_RPC_Type = 11
	NodeVolumeCondition       csispec.NodeServiceCapability_RPC_Type       = 4

	// Field number in every message that had a condition.
	conditionField              protowire.Number = 2
	abnormalField, messageField                  = protowire.Number(1), protowire.Number(2)
)

// SetCondition adds a VolumeCondition to a ListVolumesResponse.VolumeStatus, a
// ControllerGetVolumeResponse.VolumeStatus or a NodeGetVolumeStatsResponse.
func SetCondition(m proto.Message, abnormal bool, message string) {
	var c []byte
	if abnormal {
		c = protowire.AppendTag(c, abnormalField, protowire.VarintType)
		c = protowire.AppendVarint(c, 1)
	}
	c = protowire.AppendTag(c, messageField, protowire.BytesType)
	c = protowire.AppendString(c, cmp.Or(message, "the volume is healthy"))
	r := m.ProtoReflect()
	unknown := protowire.AppendTag(r.GetUnknown(), conditionField, protowire.BytesType)
	r.SetUnknown(protowire.AppendBytes(unknown, c))
}
