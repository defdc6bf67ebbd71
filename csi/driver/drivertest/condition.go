// Package drivertest reads the parts of the driver's answers that the CSI bindings do not define.
package drivertest

import (
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
)

// The fields of CSI 1.12: that of a VolumeCondition in each message that had one, and its own.
const conditionField, abnormalField, messageField protowire.Number = 2, 1, 2

// Condition reads what driver.SetCondition wrote; ok is false if there is none.
func Condition(m proto.Message) (abnormal bool, message string, ok bool) {
	c, n := protowire.ConsumeBytes(valueOf(m.ProtoReflect().GetUnknown(), conditionField, protowire.BytesType))
	flag, _ := protowire.ConsumeVarint(valueOf(c, abnormalField, protowire.VarintType))
	message, _ = protowire.ConsumeString(valueOf(c, messageField, protowire.BytesType))
	return flag != 0, message, n >= 0
}

// valueOf returns the encoded value of a field of message b, or nil.
func valueOf(b []byte, number protowire.Number, kind protowire.Type) []byte {
	for {
		n, k, size := protowire.ConsumeField(b)
		switch {
		case size < 0:
			return nil
		case n == number && k == kind:
			return b[protowire.SizeTag(n):size]
		}
		b = b[size:]
	}
}
