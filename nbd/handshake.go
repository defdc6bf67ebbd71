package nbd

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"slices"
	"time"
	"unicode/utf8"

	"github.com/pojntfx/go-nbd/pkg/protocol"
	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/nbd/internal/relaywire"
	"github.com/gabion-storage/gabion/nbd/wire"
)

const (
	maxOptions   = 128
	maxOption    = 8 << 10  // largest option data that is parsed
	maxSkip      = 64 << 10 // largest option data that is drained
	lateDataWait = 250 * time.Millisecond
)

var (
	errAborted   = errors.New("nbd: the client ended the handshake")
	errHandshake = errors.New("nbd: the client sent an invalid handshake")
)

// negotiation is the state of one handshake.
type negotiation struct {
	*conn
	peer     io.ReadWriter // nc, or secured after STARTTLS
	fixed    bool          // the client set C_FIXED_NEWSTYLE
	noZeroes bool
	metaName string // the export that the metadata context was chosen for
	meta     bool
	data     [maxOption]byte
	reply    []byte // replies to the current option, sent in one write
}

// handshake negotiates until an export is open and c.dev is set. Any other outcome is an error.
// c.dev may be set despite an error if the connection ended during the open.
func (c *conn) handshake() error {
	n := &negotiation{conn: c, peer: c.nc}
	if err := n.greet(); err != nil {
		return err
	}
	for range maxOptions {
		open, err := n.option()
		if open || err != nil {
			return err
		}
	}
	return fmt.Errorf("%w: %d options", errHandshake, maxOptions)
}

// deadline sets the timeout of the client's next step, which excludes time spent in Exports. A
// closing connection keeps its existing deadline.
func (n *negotiation) deadline(d time.Duration) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.reason == nil {
		_ = n.nc.SetDeadline(time.Now().Add(d))
	}
}

func (n *negotiation) greet() error {
	n.deadline(n.srv.cfg.HandshakeTimeout)
	const offered = protocol.NEGOTIATION_HANDSHAKE_FLAG_FIXED_NEWSTYLE | wire.FlagNoZeroes
	p := wire.Append(nil, protocol.NEGOTIATION_MAGIC_OLDSTYLE, protocol.NEGOTIATION_MAGIC_OPTION, offered)
	if err := n.send(p); err != nil {
		return err
	}
	var flags [4]byte
	if err := n.receive(flags[:]); err != nil {
		return err
	}
	f := binary.BigEndian.Uint32(flags[:])
	if f&^(wire.ClientFixed|wire.ClientNoZeroes) != 0 {
		return fmt.Errorf("%w: client flags %#x", errHandshake, f)
	}
	n.fixed, n.noZeroes = f&wire.ClientFixed != 0, f&wire.ClientNoZeroes != 0
	return nil
}

// option reads and answers one option. True: the transmission phase begins.
func (n *negotiation) option() (open bool, err error) {
	var h [16]byte
	if err := n.receive(h[:]); err != nil {
		return false, err
	}
	if binary.BigEndian.Uint64(h[:]) != protocol.NEGOTIATION_MAGIC_OPTION {
		return false, fmt.Errorf("%w: it sent %q", errHandshake, h[:8])
	}
	id, length := binary.BigEndian.Uint32(h[8:]), binary.BigEndian.Uint32(h[12:])
	n.reply = n.reply[:0]
	if err := n.admit(id); err != nil {
		return false, n.turnAway(id, length, err)
	}
	if id == wire.OptExportName {
		return n.exportName(length)
	}
	data, ok, err := n.optionData(id, length)
	if err != nil || !ok {
		return false, err
	}
	switch id {
	case protocol.NEGOTIATION_ID_OPTION_GO, protocol.NEGOTIATION_ID_OPTION_INFO:
		return n.goOrInfo(id, data)
	case protocol.NEGOTIATION_ID_OPTION_LIST:
		err = n.setFlag(id, data, "LIST", new(bool)) // it lists no exports, because their names contain tokens
	case wire.OptStructuredReply:
		err = n.setFlag(id, data, "STRUCTURED_REPLY", &n.structured)
	case wire.OptListMetaContext, wire.OptSetMetaContext:
		err = n.metaContext(id, data)
	case protocol.NEGOTIATION_ID_OPTION_ABORT:
		return false, errors.Join(n.ack(id), errAborted)
	case wire.OptRelay:
		err = n.relay(id, data)
	case relaywire.OptNoResend:
		err = n.setFlag(id, data, "NO_RESEND", &n.failover.declined)
	case relaywire.OptPatient:
		err = n.setFlag(id, data, "PATIENT", &n.patient)
	case wire.OptStartTLS:
		err = n.startTLS(id, data)
	default:
		err = n.refuse(id, protocol.NEGOTIATION_TYPE_REPLY_ERR_UNSUPPORTED, fmt.Sprintf("unknown option %d", id))
	}
	return false, err
}

// optionData checks an option's length and then reads its data. ok is false if the option was
// refused as too long, or drained and refused as unknown.
func (n *negotiation) optionData(id, length uint32) (data []byte, ok bool, err error) {
	switch {
	case length <= maxOption:
		data = n.data[:length]
		return data, true, n.receive(data)
	case length > maxSkip:
		text := fmt.Sprintf("%d bytes of option data; at most %d are allowed", length, maxOption)
		return nil, false, errors.Join(n.refuse(id, wire.RepErrTooBig, text), fmt.Errorf("%w: %s", errHandshake, text))
	}
	if err := n.skip(int(length)); err != nil {
		return nil, false, err
	}
	if slices.Contains(known(), id) {
		return nil, false, n.refuse(id, wire.RepErrTooBig, fmt.Sprintf("%d bytes of option data; at most %d are allowed", length, maxOption))
	}
	return nil, false, n.refuse(id, protocol.NEGOTIATION_TYPE_REPLY_ERR_UNSUPPORTED, fmt.Sprintf("unknown option %d", id))
}

// known returns the supported options.
func known() []uint32 {
	return []uint32{
		protocol.NEGOTIATION_ID_OPTION_ABORT, protocol.NEGOTIATION_ID_OPTION_LIST,
		protocol.NEGOTIATION_ID_OPTION_INFO, protocol.NEGOTIATION_ID_OPTION_GO, wire.OptStartTLS,
		wire.OptStructuredReply, wire.OptListMetaContext, wire.OptSetMetaContext, wire.OptRelay, relaywire.OptNoResend,
		relaywire.OptPatient,
	}
}

// skip discards option data.
func (n *negotiation) skip(length int) error {
	_, err := io.CopyN(io.Discard, n.peer, int64(length))
	return n.broken(err)
}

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
