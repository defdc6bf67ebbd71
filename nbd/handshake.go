package nbd

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/pojntfx/go-nbd/pkg/protocol"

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
