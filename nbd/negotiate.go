package nbd

import (
	"encoding/binary"

	"github.com/gabion-storage/gabion/nbd/wire"
)

// This file handles the metadata context options.

// metaContext serves LIST_META_CONTEXT and SET_META_CONTEXT.
func (n *negotiation) metaContext(id uint32, data []byte) error {
	set := id == wire.OptSetMetaContext
	if set {
		n.meta, n.metaName = false, "" // also if the option fails
	}
	if !n.structured {
		return n.refuse(id, wire.RepErrInvalid, "structured replies must be negotiated first")
	}
	name, queries, ok := metaData(data)
	if !ok {
		return n.refuse(id, wire.RepErrInvalid, "the option's length fields are inconsistent")
	}
	if err := checkName(name); err != nil {
		return n.refuseErr(id, err)
	}
	if err := n.checkExport(string(name)); err != nil {
		return n.refuseErr(id, err)
	}
	chosen := len(queries) == 0 && !set
	for _, q := range queries {
		chosen = chosen || q == wire.Allocation || q == "base:" && !set
	}
	if !chosen {
		return n.ack(id)
	}
	context := uint32(0)
	if set {
		n.meta, n.metaName, context = true, string(name), allocationID
	}
	n.appendReply(id, wire.RepMetaContext, append(binary.BigEndian.AppendUint32(nil, context), wire.Allocation...))
	return n.ack(id)
}

// checkExport rejects a metadata context for a name that GO would reject permanently. All exports
// have the same context, so a temporarily unavailable one passes.
func (n *negotiation) checkExport(name string) error {
	if n.relayResumes() { // it must not wait for the metadata service if the volume is open here
		return nil
	}
	if _, err := n.describe(name); err != nil {
		if kind, _ := refusalOf(err); kind != wire.RepErrShutdown {
			return err
		}
	}
	return nil
}

// metaData parses the export name and queries of a metadata context option.
func metaData(p []byte) (name []byte, queries []string, ok bool) {
	if name, p, ok = cutText(p); !ok || len(p) < 4 {
		return nil, nil, false
	}
	count := binary.BigEndian.Uint32(p)
	p = p[4:]
	for range count {
		q, rest, ok := cutText(p)
		if !ok {
			return nil, nil, false
		}
		queries, p = append(queries, string(q)), rest
	}
	return name, queries, len(p) == 0
}
