package client

import (
	"context"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math"
	"math/bits"
	"net"
	"strings"
	"time"

	"github.com/pojntfx/go-nbd/pkg/protocol"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/nbd/internal/relaywire"
	"github.com/gabion-storage/gabion/nbd/wire"
)

const (
	maxReply   = 64 << 10 // data of one option reply
	maxReplies = 1 << 10  // to one option
)

// Export holds the parameters negotiated in a handshake.
type Export struct {
	Size           int64  // bytes
	Flags          uint16 // the transmission flags as they came, for a kernel device
	MinBlock       int64  // bytes, a power of two; 1 if the server does not say
	PreferredBlock int64  // bytes, a power of two
	MaxPayload     int64  // bytes: the longest READ or WRITE
	Structured     bool   // structured replies are agreed on
	Allocation     bool   // base:allocation was negotiated, so BLOCK_STATUS works

	Served block.Served // the answer to Target.Attempt
	Census block.Census // with Served
	Term   block.Term   // for a relayed Target.Patient

	contextID uint32 // of base:allocation
}

// ReadOnly reports whether the export rejects writes.
func (e Export) ReadOnly() bool { return e.Flags&wire.TransReadOnly != 0 }

// MultiConn reports whether a flush on one connection covers all.
func (e Export) MultiConn() bool {
	return e.Flags&protocol.NEGOTIATION_REPLY_FLAGS_CAN_MULTI_CONN != 0
}

type handshake struct {
	conn    net.Conn // replaced by STARTTLS
	upgrade Upgrade
	target  Target
	export  Export
	greeted func() // called once the server has greeted
	follows bool   // the client resends at another server when this one fails
}

func (h *handshake) do(ctx context.Context, structured bool) (net.Conn, Export, error) {
	raw := h.conn
	cancelled := make(chan struct{})
	stop := context.AfterFunc(ctx, func() {
		defer close(cancelled)
		_ = raw.SetDeadline(time.Unix(1, 0))
	})
	export, err := h.run(ctx, structured)
	if h.target.TLS != nil && refusedWith(err, wire.RepErrTLS) { // the policy may lag behind the server
		err = tlsFailure(err)
	}
	if !stop() {
		<-cancelled
		err = context.Cause(ctx)
	}
	if err != nil {
		return nil, Export{}, fmt.Errorf("nbd handshake for %s: %w", h.target, err)
	}
	return h.conn, export, raw.SetDeadline(time.Time{})
}

func (h *handshake) run(ctx context.Context, structured bool) (Export, error) {
	if len(h.target.Export) > wire.MaxString {
		return Export{}, fmt.Errorf("%w: an export name of %d bytes; at most %d are allowed", block.ErrInvalid, len(h.target.Export), wire.MaxString)
	}
	if err := h.greet(); err != nil {
		return Export{}, err
	}
	h.greeted()
	if err := h.startTLS(ctx); err != nil {
		return Export{}, err
	}
	if err := h.introduce(); err != nil {
		return Export{}, err
	}
	if h.target.Patient {
		if err := h.option(relaywire.OptPatient, nil, nothing); err != nil {
			return Export{}, err
		}
	}
	if structured {
		if err := h.askStructured(); err != nil {
			return Export{}, err
		}
	}
	h.export.MinBlock, h.export.PreferredBlock, h.export.MaxPayload = 1, 4096, block.MaxPayload
	p := wire.Append(nil, h.target.Export, uint16(1), protocol.NEGOTIATION_TYPE_INFO_BLOCKSIZE)
	told := false
	err := h.option(protocol.NEGOTIATION_ID_OPTION_GO, p, func(kind uint32, data []byte) error {
		isExport, err := h.info(kind, data)
		told = told || isExport
		return err
	})
	if err != nil {
		return Export{}, err
	}
	if !told {
		return Export{}, fmt.Errorf("%w: it did not send the export's size", ErrProtocol)
	}
	return h.export, h.check()
}

func (h *handshake) greet() error {
	var p [18]byte
	if err := h.receive(p[:]); err != nil {
		return err
	}
	if binary.BigEndian.Uint64(p[:]) != protocol.NEGOTIATION_MAGIC_OLDSTYLE ||
		binary.BigEndian.Uint64(p[8:]) != protocol.NEGOTIATION_MAGIC_OPTION {
		return fmt.Errorf("%w: it did not send a newstyle NBD greeting", ErrProtocol)
	}
	flags := binary.BigEndian.Uint16(p[16:])
	if flags&protocol.NEGOTIATION_HANDSHAKE_FLAG_FIXED_NEWSTYLE == 0 {
		return fmt.Errorf("%w: it does not support fixed newstyle negotiation", block.ErrUnsupported)
	}
	answer := wire.ClientFixed | uint32(flags&wire.FlagNoZeroes)
	return h.send(binary.BigEndian.AppendUint32(nil, answer))
}

// introduce sends Gabion's own options, which say who resends after a failure.
func (h *handshake) introduce() error {
	t := h.target
	switch {
	case t.Relayed:
		err := h.option(wire.OptRelay, relaywire.AppendOption(nil, t.Attempt, t.Client), nothing)
		if refusedWith(err, wire.RepErrTLS) || refusedWith(err, wire.RepErrPlatform) {
			// The server refuses the relay itself, which says nothing about the relay's client.
			return tlsFailure(err)
		}
		return err
	case h.follows && strings.Count(t.Export, "/") == 1: // no server resends for a numbered session
		if err := h.option(relaywire.OptNoResend, nil, nothing); !declined(err) {
			return err
		}
	}
	return nil
}

// askStructured requests structured replies and base:allocation. The handshake continues if the
// server refuses them.
func (h *handshake) askStructured() error {
	err := h.option(wire.OptStructuredReply, nil, nothing)
	if declined(err) {
		return nil
	}
	if err != nil {
		return err
	}
	h.export.Structured = true
	p := wire.Append(nil, h.target.Export, uint32(1), wire.Allocation)
	err = h.option(wire.OptSetMetaContext, p, func(kind uint32, data []byte) error {
		if kind != wire.RepMetaContext || len(data) < 4 {
			return fmt.Errorf("%w: reply %#x of %d bytes to a metadata context", ErrProtocol, kind, len(data))
		}
		if string(data[4:]) == wire.Allocation {
			h.export.Allocation, h.export.contextID = true, binary.BigEndian.Uint32(data)
		}
		return nil
	})
	if declined(err) { // GO will either report the cause or succeed without the context
		h.export.Allocation = false
		return nil
	}
	return err
}

// declined reports whether the server refused only this option. A demand for TLS ends the handshake
// instead, before the export's token is sent in the clear.
func declined(err error) bool {
	var r *RefusedError
	return errors.As(err, &r) && r.Code != wire.RepErrTLS
}

func nothing(kind uint32, data []byte) error {
	return fmt.Errorf("%w: an unexpected reply %#x of %d bytes", ErrProtocol, kind, len(data))
}

// info parses one NBD_REP_INFO.
func (h *handshake) info(kind uint32, data []byte) (isExport bool, err error) {
	if kind != protocol.NEGOTIATION_TYPE_REPLY_INFO || len(data) < 2 {
		return false, nothing(kind, data)
	}
	be := binary.BigEndian
	switch info := be.Uint16(data); {
	case info == protocol.NEGOTIATION_TYPE_INFO_EXPORT && len(data) == 12:
		size := be.Uint64(data[2:])
		if size > math.MaxInt64 {
			return false, fmt.Errorf("%w: an export of %d bytes", ErrProtocol, size)
		}
		h.export.Size, h.export.Flags = int64(size), be.Uint16(data[10:])
		return true, nil
	case info == protocol.NEGOTIATION_TYPE_INFO_BLOCKSIZE && len(data) == 14:
		h.export.MinBlock = int64(be.Uint32(data[2:]))
		h.export.PreferredBlock = int64(be.Uint32(data[6:]))
		h.export.MaxPayload = min(int64(be.Uint32(data[10:])), block.MaxPayload)
	case info == relaywire.InfoServed && h.target.Attempt.Number > 0:
		h.export.Served, err = relaywire.ParseServed(data[2:])
	case info == relaywire.InfoCensus && h.target.Attempt.Number > 0:
		h.export.Census, err = relaywire.ParseCensus(data[2:])
	case info == relaywire.InfoTerm && h.target.Patient:
		h.export.Term, err = relaywire.ParseTerm(data[2:])
	case info == protocol.NEGOTIATION_TYPE_INFO_EXPORT, info == protocol.NEGOTIATION_TYPE_INFO_BLOCKSIZE:
		return false, fmt.Errorf("%w: information type %d has an invalid length of %d bytes", ErrProtocol, info, len(data))
	}
	if err != nil {
		return false, fmt.Errorf("%w: %v", ErrProtocol, err)
	}
	return false, nil
}

// check validates the export's size and block sizes.
func (h *handshake) check() error {
	e := h.export
	power := func(n int64) bool { return n > 0 && bits.OnesCount64(uint64(n)) == 1 }
	switch {
	case !power(e.MinBlock) || e.MinBlock > 1<<16 || !power(e.PreferredBlock) || e.PreferredBlock < e.MinBlock || e.MaxPayload < e.MinBlock:
		return fmt.Errorf("%w: invalid block sizes %d, %d and %d", ErrProtocol, e.MinBlock, e.PreferredBlock, e.MaxPayload)
	case e.Size == 0:
		return fmt.Errorf("%w: the export is empty", ErrProtocol)
	case e.Size%e.MinBlock != 0:
		return fmt.Errorf("%w: the export's size %d is not a multiple of its block size %d", ErrProtocol, e.Size, e.MinBlock)
	}
	return nil
}

// option sends an option and hands its replies to each, until ACK or a refusal.
func (h *handshake) option(id uint32, data []byte, each func(kind uint32, data []byte) error) error {
	if err := h.send(wire.Append(nil, protocol.NEGOTIATION_MAGIC_OPTION, id, string(data))); err != nil {
		return err
	}
	for range maxReplies {
		kind, data, err := h.reply(id)
		if err != nil {
			return err
		}
		switch {
		case kind&wire.RepErr != 0:
			return &RefusedError{Code: kind, Text: h.target.redact(printable(string(data)))}
		case kind == protocol.NEGOTIATION_TYPE_REPLY_ACK:
			return nil
		}
		if err := each(kind, data); err != nil {
			return err
		}
	}
	return fmt.Errorf("%w: more than %d replies to one option", ErrProtocol, maxReplies)
}

func (h *handshake) reply(id uint32) (kind uint32, data []byte, err error) {
	var p [20]byte
	if err := h.receive(p[:]); err != nil {
		return 0, nil, err
	}
	be := binary.BigEndian
	if be.Uint64(p[:]) != protocol.NEGOTIATION_MAGIC_REPLY || be.Uint32(p[8:]) != id {
		return 0, nil, fmt.Errorf("%w: a reply does not match the option that was sent", ErrProtocol)
	}
	kind = be.Uint32(p[12:])
	length := be.Uint32(p[16:])
	if length > maxReply {
		return 0, nil, fmt.Errorf("%w: an option reply of %d bytes", ErrProtocol, length)
	}
	data = make([]byte, length)
	return kind, data, h.receive(data)
}

func (h *handshake) receive(p []byte) error {
	_, err := io.ReadFull(h.conn, p)
	return broken(err)
}

func (h *handshake) send(p []byte) error {
	_, err := h.conn.Write(p)
	return broken(err)
}

// broken wraps a connection error in block.ErrUnavailable.
func broken(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%w: the connection: %w", block.ErrUnavailable, err)
}

// Upgrade runs the client's side of a TLS handshake on conn, and returns the connection that
// carries the plaintext from then on. It may modify config. No byte of conn has been read ahead.
type Upgrade func(ctx context.Context, conn net.Conn, config *tls.Config) (net.Conn, error)

// Negotiate opens t.Export on conn, and returns the connection in the transmission phase. Pass
// structured = false for a kernel device, which needs simple replies. ctx bounds the handshake; conn has
// no deadline afterwards. Errors wrap *RefusedError, ErrProtocol, or block.ErrUnavailable together with
// conn's error. After an error, the caller closes conn.
//
// If t.TLS returns a configuration, the first option is STARTTLS, and upgrade makes the returned
// connection. Negotiate never falls back to a plain connection. Every failure of TLS is
// block.ErrUnavailable, because a renewed certificate may cure it.
func Negotiate(ctx context.Context, conn net.Conn, t Target, structured bool, upgrade Upgrade) (net.Conn, Export, error) {
	h := handshake{conn: conn, target: t, greeted: func() {}, upgrade: upgrade}
	return h.do(ctx, structured)
}

// startTLS upgrades the connection if the target's policy says so.
func (h *handshake) startTLS(ctx context.Context) error {
	if h.target.TLS == nil {
		return nil
	}
	config, err := h.target.TLS.ClientTLS()
	switch {
	case err != nil:
		return tlsFailure(err)
	case config == nil:
		return nil
	case h.upgrade == nil:
		return fmt.Errorf("%w: the target needs TLS: call Negotiate with an Upgrade", block.ErrUnsupported)
	}
	if err := h.option(wire.OptStartTLS, nil, nothing); err != nil {
		return tlsFailure(err)
	}
	secured, err := h.upgrade(ctx, h.conn, config)
	if err != nil {
		return tlsFailure(err)
	}
	h.conn = secured
	return nil
}

// tlsFailure keeps only the text of its cause, whose sentinel would be taken for a verdict on the
// attachment.
func tlsFailure(cause error) error { return fmt.Errorf("%w: TLS: %v", block.ErrUnavailable, cause) }

func refusedWith(err error, code uint32) bool {
	var r *RefusedError
	return errors.As(err, &r) && r.Code == code
}
