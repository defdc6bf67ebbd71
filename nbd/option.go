package nbd

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"unicode/utf8"

	"github.com/pojntfx/go-nbd/pkg/protocol"
	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/nbd/internal/relaywire"
	"github.com/gabion-storage/gabion/nbd/wire"
)

// validText reports whether p is a valid NBD string: UTF-8 without NUL.
func validText(p []byte) bool { return utf8.Valid(p) && bytes.IndexByte(p, 0) < 0 }

// cutText splits off a string that its 32-bit length precedes.
func cutText(p []byte) (text, rest []byte, ok bool) {
	if len(p) < 4 || uint64(binary.BigEndian.Uint32(p)) > uint64(len(p)-4) {
		return nil, nil, false
	}
	end := 4 + binary.BigEndian.Uint32(p)
	return p[4:end], p[end:], true
}

// receive fills p. The handshake never reads ahead, so it consumes no bytes of the transmission
// phase.
func (n *negotiation) receive(p []byte) error {
	_, err := io.ReadFull(n.peer, p)
	return n.broken(err)
}

func (n *negotiation) send(p []byte) error {
	_, err := n.peer.Write(p)
	return n.broken(err)
}

// broken returns the reason why the connection was stopped, or else its I/O error.
func (n *negotiation) broken(err error) error {
	if err == nil {
		return nil
	}
	if why := n.why(); why != nil {
		return why
	}
	if errors.Is(err, io.EOF) {
		return errAborted
	}
	return fmt.Errorf("nbd: handshake: %w", err)
}

// appendReply appends one option reply.
func (n *negotiation) appendReply(id, kind uint32, data []byte) {
	n.reply = wire.Append(n.reply, protocol.NEGOTIATION_MAGIC_REPLY, id, kind, string(data))
}

// ack ends an option's replies with success.
func (n *negotiation) ack(id uint32) error {
	n.appendReply(id, protocol.NEGOTIATION_TYPE_REPLY_ACK, nil)
	return n.send(n.reply)
}

// refuse answers an option with an error code and message, discarding replies prepared so far.
func (n *negotiation) refuse(id, kind uint32, text string) error {
	n.reply = n.reply[:0]
	n.appendReply(id, kind, []byte(text[:min(len(text), wire.MaxString)]))
	return n.send(n.reply)
}

func (n *negotiation) refuseErr(id uint32, err error) error {
	if why := n.why(); why != nil {
		return why
	}
	kind, text := refusalOf(err)
	if errors.Is(err, block.ErrUnavailable) && n.relayResumes() {
		// Make the relay retry, even where a new client would be told to connect elsewhere.
		kind = wire.RepErrShutdown
	}
	return n.refuse(id, kind, text)
}

// relay handles RELAY: it records that the peer is a relay, and its client's address and attempt.
func (n *negotiation) relay(id uint32, data []byte) error {
	attempt, ip, err := relaywire.ParseOption(data)
	if err != nil {
		return n.refuse(id, wire.RepErrInvalid, err.Error())
	}
	if ip.IsValid() {
		n.client = net.TCPAddrFromAddrPort(netip.AddrPortFrom(ip, 0))
	}
	n.mu.Lock()
	n.relayed, n.failover.attempt = true, attempt
	n.mu.Unlock()
	return n.ack(id)
}

// setFlag handles an option that takes no data.
func (n *negotiation) setFlag(id uint32, data []byte, name string, flag *bool) error {
	if len(data) != 0 {
		return n.refuse(id, wire.RepErrInvalid, name+" takes no data")
	}
	n.mu.Lock()
	*flag = true
	n.mu.Unlock()
	return n.ack(id)
}

// peek reports whether it could fill p, and consumes none of the socket's data. It waits until len(p)
// bytes have arrived, because a second peek could not continue a short one.
func (n *negotiation) peek(p []byte) bool {
	var got int
	var failure error
	err := n.raw.Read(func(fd uintptr) bool {
		got, _, failure = unix.Recvfrom(int(fd), p, unix.MSG_PEEK)
		if failure == unix.EAGAIN || failure == unix.EINTR {
			return false
		}
		return failure != nil || got == 0 || got == len(p)
	})
	return err == nil && failure == nil && got == len(p)
}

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
