package nbd

import (
	"context"
	"crypto/tls"
	"encoding/binary"
	"fmt"
	"log/slog"
	"net"
	"strings"
	"time"

	"github.com/pojntfx/go-nbd/pkg/protocol"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/nbd/internal/relaywire"
	"github.com/gabion-storage/gabion/nbd/wire"
)

// Exports resolves export names to devices. Many connections call it concurrently, always with a
// complete, well-formed name. Errors wrap block sentinels. The client sees their text, so it must
// name the cause and remedy, and must never contain a token.
type Exports interface {
	// Open resolves an export name (OPT_GO, OPT_EXPORT_NAME) for a stream. It may block until older
	// sessions are drained. ctx ends when the client disconnects, the server shuts down, or
	// Config.OpenTimeout expires. The stream may be closed through s before Open returns. The
	// server always releases a returned Device with Disconnect.
	Open(ctx context.Context, name string, s block.Stream) (block.Device, error)
	// Describe answers OPT_INFO and the metadata context options: it checks the name and opens no
	// session.
	Describe(ctx context.Context, name string) (block.Info, error)
}

// RemoteAddr implements block.Client.
func (c *conn) RemoteAddr() net.Addr {
	if c.client != nil {
		return c.client
	}
	return c.nc.RemoteAddr()
}

// Relayed implements block.Client.
func (c *conn) Relayed() bool { return c.relayed }

// TLSState implements block.Client.
func (c *conn) TLSState() *tls.ConnectionState {
	if c.secured == nil {
		return nil
	}
	return c.secured.State()
}

// Observer counts a connection's requests that passed validation. Both methods are called on the
// request path, from several goroutines: they must not block and should not allocate.
type Observer interface {
	// Started: n requests are about to be submitted. Each ends with one Finished.
	Started(n int)
	// Finished: a request's reply is about to be sent, or its connection ended first (err wraps
	// block.ErrShutdown). bytes is the request's length, latency counts from the time it was
	// parsed.
	Finished(op block.Op, bytes int64, latency time.Duration, err error)
}

// The options that name an export: EXPORT_NAME, GO and INFO.

// checkName rejects a malformed export name before it reaches Exports.
func checkName(name []byte) error {
	switch {
	case len(name) > wire.MaxString:
		return fmt.Errorf("an export name of %d bytes; at most %d are allowed: %w", len(name), wire.MaxString, block.ErrTooLarge)
	case !validText(name):
		return fmt.Errorf("an export name must be UTF-8 without NUL: %w", block.ErrInvalid)
	}
	return nil
}

// exportName serves the legacy EXPORT_NAME option. It has no error reply, so a failure closes the
// connection.
func (n *negotiation) exportName(length uint32) (bool, error) {
	if length > wire.MaxString {
		return false, fmt.Errorf("%w: an export name of %d bytes", errHandshake, length)
	}
	name := n.data[:length]
	if err := n.receive(name); err != nil {
		return false, err
	}
	if err := checkName(name); err != nil {
		return false, fmt.Errorf("%w: %w", errHandshake, err)
	}
	if err := n.open(string(name)); err != nil {
		return false, err
	}
	p := wire.Append(nil, n.info.Size, n.transmissionFlags(n.info))
	if !n.noZeroes {
		p = append(p, make([]byte, 124)...)
	}
	return true, n.begin(p)
}

// goOrInfo serves OPT_GO and OPT_INFO.
func (n *negotiation) goOrInfo(id uint32, data []byte) (bool, error) {
	name, ok := goData(data)
	if len(data) == 0 && !n.usesTLS() { // go-nbd has no TLS
		var err error
		if name, ok, err = n.lateGoData(); err != nil {
			return false, err
		}
	}
	if !ok {
		return false, n.refuse(id, wire.RepErrInvalid, "the option's length fields are inconsistent")
	}
	if err := checkName(name); err != nil {
		return false, n.refuseErr(id, err)
	}
	if id == protocol.NEGOTIATION_ID_OPTION_INFO {
		info, err := n.describe(string(name))
		if err != nil {
			return false, n.refuseErr(id, err)
		}
		n.appendInfo(id, info)
		return false, n.ack(id)
	}
	if err := n.open(string(name)); err != nil {
		if n.dev != nil || n.why() != nil {
			return false, err
		}
		n.srv.noisy(slog.LevelInfo, "export refused", "volume_id", n.volume, "remote", n.nc.RemoteAddr().String(), "err", err)
		return false, n.refuseErr(id, err)
	}
	n.appendInfo(id, n.info)
	n.appendReply(id, protocol.NEGOTIATION_TYPE_REPLY_ACK, nil)
	return true, n.begin(n.reply)
}

// goData parses the export name from the data of GO or INFO. It ignores the information requests,
// because the server always sends everything.
func goData(p []byte) (name []byte, ok bool) {
	name, p, ok = cutText(p)
	return name, ok && len(p) >= 2 && len(p) == 2+2*int(binary.BigEndian.Uint16(p))
}

// lateGoData reads the data of a GO whose header announced none: see DESIGN.md.
func (n *negotiation) lateGoData() (name []byte, ok bool, err error) {
	n.deadline(lateDataWait)
	arrived := n.peek(n.data[:4])
	n.deadline(n.srv.cfg.HandshakeTimeout)
	length := binary.BigEndian.Uint32(n.data[:4])
	switch {
	case n.why() != nil:
		return nil, false, n.why()
	case !arrived, length > wire.MaxString:
		// The magic of a following option also exceeds MaxString.
		return nil, false, nil
	}
	p := n.data[:4+length+2]
	if err := n.receive(p); err != nil {
		return nil, false, err
	}
	if err := n.skip(2 * int(binary.BigEndian.Uint16(p[4+length:]))); err != nil {
		return nil, false, err
	}
	return n.data[4 : 4+length], true, nil
}

// appendInfo appends an export's information replies. Block sizes are sent even if not requested,
// because they are enforced.
func (n *negotiation) appendInfo(id uint32, info block.Info) {
	add := func(fields ...any) {
		n.appendReply(id, protocol.NEGOTIATION_TYPE_REPLY_INFO, wire.Append(nil, fields...))
	}
	add(protocol.NEGOTIATION_TYPE_INFO_EXPORT, info.Size, n.transmissionFlags(info))
	preferred := uint32(max(info.PreferredBlock, minBlock))
	add(protocol.NEGOTIATION_TYPE_INFO_BLOCKSIZE, uint32(minBlock), preferred, uint32(block.MaxPayload))
	if n.relayed && !info.Served.IsZero() {
		add(relaywire.InfoServed, info.Served.CacheEpoch, info.Served.Generation)
		add(relaywire.InfoCensus, info.Census.Streams, info.Census.WriterAge)
	}
	if n.relayed && info.Term.Generation > 0 {
		add(relaywire.InfoTerm, info.Term.Generation, info.Term.Follows)
	}
}

func (n *negotiation) transmissionFlags(info block.Info) uint16 {
	f := protocol.NEGOTIATION_REPLY_FLAGS_HAS_FLAGS | wire.TransFlush | wire.TransFUA
	if info.ReadOnly {
		f |= wire.TransReadOnly
	} else {
		f |= wire.TransTrim | wire.TransWriteZeroes
	}
	if info.MultiConn {
		f |= protocol.NEGOTIATION_REPLY_FLAGS_CAN_MULTI_CONN
	}
	if n.structured {
		f |= wire.TransDF
	}
	return f
}

// describe asks Exports about a name without opening it.
func (n *negotiation) describe(name string) (block.Info, error) {
	n.srv.named(n.conn)
	defer n.srv.unnamed(n.conn)
	ctx, cancel := n.callContext()
	defer cancel()
	if err := n.authorize(ctx, name); err != nil {
		return block.Info{}, err
	}
	return n.srv.cfg.Exports.Describe(ctx, name)
}

func (n *negotiation) authorize(ctx context.Context, name string) error {
	if n.srv.cfg.Authorize == nil || !n.usesTLS() {
		return nil
	}
	return n.srv.cfg.Authorize(ctx, name, n.TLSState())
}

// loggable returns the volume id in an export name. The rest may be a token and is never logged.
func loggable(name string) string {
	id, _, _ := strings.Cut(name, "/")
	if _, err := block.ParseUUID(id); err != nil {
		return ""
	}
	return id
}

// open asks Exports for the Device. An error with n.dev set means that the connection ended
// meanwhile.
func (n *negotiation) open(name string) error {
	n.volume = loggable(name)
	if err := n.srv.cfg.Fault.Hit(faultpoint.NBDHandshake, n.volume); err != nil {
		return err
	}
	n.srv.named(n.conn)
	ctx, cancel := n.callContext()
	var dev block.Device
	err := n.authorize(ctx, name)
	if err == nil {
		dev, err = n.srv.cfg.Exports.Open(ctx, name, n.conn)
	}
	cancel()
	if err != nil {
		n.srv.unnamed(n.conn)
		return err
	}
	n.dev, n.info, n.export = dev, dev.Info(), name
	n.size, n.moving.term = n.info.Size, n.info.Term
	n.failover.guard.Open(n.info)
	if observe := n.srv.cfg.Observe; observe != nil && !n.relayed {
		n.observer, n.unobserve = observe(n.volume)
	}
	n.joinBudget()
	n.allocation = n.meta && n.metaName == name
	n.adopt(n.info.Served)
	return n.why()
}

// begin sends the last reply of the handshake and enters the transmission phase.
func (n *negotiation) begin(p []byte) error {
	if err := n.send(p); err != nil {
		return err
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.slot = wire.SimpleReplySize; n.structured {
		n.slot = wire.OffsetDataSize
	}
	if n.reason == nil {
		_ = n.nc.SetDeadline(time.Time{})
	}
	return n.reason
}

// callContext returns the context for a call of Exports. It ends when the client disconnects, the
// connection is closed, or OpenTimeout expires. The cancel function waits for the hang-up watcher.
func (n *negotiation) callContext() (context.Context, func()) {
	ctx, cancel := context.WithTimeout(context.Background(), n.srv.cfg.OpenTimeout)
	n.deadline(n.srv.cfg.OpenTimeout + n.srv.cfg.HandshakeTimeout)
	watching := make(chan struct{})
	go func() {
		defer close(watching)
		// An error means a deadline: the call is over or the connection is ended.
		if n.raw.Read(hungUp) == nil || n.why() != nil {
			cancel()
		}
	}()
	return ctx, func() {
		n.deadline(-time.Second)
		<-watching
		cancel()
		n.deadline(n.srv.cfg.HandshakeTimeout)
	}
}
