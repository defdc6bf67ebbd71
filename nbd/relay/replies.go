package relay

import (
	"bufio"
	"encoding/binary"
	"errors"
	"fmt"
	"io"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/nbd/wire"
	"github.com/pojntfx/go-nbd/pkg/protocol"
)

// replies parses the replies of another Gabion server. Replies with data are structured and have a
// single chunk.
type replies struct {
	d    *device
	in   *bufio.Reader
	head [wire.OffsetDataSize]byte
	// Answered requests, completed together so that their replies stay batched.
	done []*block.Request

	moved   bool   // the primary has reported a handover
	partial bool   // a reply is being read
	count   uint64 // replies to requests so far
}

// read takes replies until the connection ends.
func (a *replies) read() error {
	for {
		if a.in.Buffered() < wire.SimpleReplySize {
			a.handBack()
		}
		if err := a.reply(); err != nil {
			a.handBack()
			return err
		}
	}
}

// handBack completes the answered requests. It is called before every wait.
func (a *replies) handBack() {
	for _, r := range a.done {
		a.moved = a.moved || r.Err != nil && errors.Is(r.Err, block.ErrMoved)
		a.d.complete(r, r.Err)
	}
	clear(a.done)
	a.done = a.done[:0]
}

func (a *replies) reply() error {
	p, err := a.next(wire.SimpleReplySize)
	if err != nil {
		return err
	}
	be := binary.BigEndian
	magic, second, cookie := be.Uint32(p), be.Uint32(p[4:]), be.Uint64(p[8:])
	if cookie == 0 && magic == protocol.TRANSMISSION_MAGIC_REPLY && second == wire.EREMOTE {
		// An unsolicited handover notice.
		a.moved = true
		return nil
	}
	if cookie == 0 && magic == protocol.TRANSMISSION_MAGIC_REPLY && second == 0 { // a keepalive
		return nil
	}
	a.count++
	r := a.d.take(cookie)
	switch {
	case r == nil:
		return fmt.Errorf("%w: an unsolicited reply (cookie %#x)", client.ErrProtocol, cookie)
	case magic == protocol.TRANSMISSION_MAGIC_REPLY:
		r.Err = client.ErrnoError(second)
	case magic == wire.MagicStructured:
		a.partial = true
		err = a.chunk(r, uint16(second>>16), uint16(second))
		a.partial = false
	default:
		err = fmt.Errorf("%w: invalid reply magic %#x", client.ErrProtocol, magic)
	}
	if err != nil {
		r.Err = errOver
	}
	a.done = append(a.done, r)
	return err
}

// next is the next n bytes, valid until it is called again.
func (a *replies) next(n int) ([]byte, error) {
	_, err := io.ReadFull(a.in, a.head[:n])
	return a.head[:n], err
}

// chunk parses the part of a single-chunk reply that follows the cookie.
func (a *replies) chunk(r *block.Request, flags, kind uint16) error {
	p, err := a.next(4)
	if err != nil {
		return err
	}
	length := int64(binary.BigEndian.Uint32(p))
	q, asked := r.Slot.(*query)
	r.Err = nil
	switch {
	case flags&wire.ChunkDone == 0:
	case kind == wire.ChunkError && length >= 6:
		if p, err = a.next(4); err != nil {
			return err
		}
		r.Err = client.ErrnoError(binary.BigEndian.Uint32(p))
		_, err = a.in.Discard(int(length) - 4)
		return err
	case kind == wire.ChunkOffsetData && r.Op == block.OpRead && length == 8+r.Length:
		return a.data(r)
	case kind == wire.ChunkStatus && asked && length > 4 && length%8 == 4:
		return a.status(r, q, int(length)/8)
	}
	return fmt.Errorf("%w: a chunk of kind %d, flags %#x and %d bytes in the reply to a %s", client.ErrProtocol, kind, flags, length, r.Op)
}

// data receives read data directly into the stream's buffer. Only bytes buffered with the header
// are copied.
func (a *replies) data(r *block.Request) error {
	if _, err := a.next(8); err != nil { // the offset
		return err
	}
	if !a.d.stream.TryReadBuffer(r) {
		a.handBack() // those requests may hold the memory that this read needs
		if r.Err = a.d.awaitBuffer(r); r.Err != nil {
			_, err := a.in.Discard(int(r.Length))
			return err
		}
	}
	_, err := io.ReadFull(a.in, r.Data)
	return err
}

func (a *replies) status(r *block.Request, q *query, count int) error {
	if _, err := a.next(4); err != nil { // the context id; there is only one context
		return err
	}
	left := r.Length
	for range count {
		p, err := a.next(8)
		if err != nil {
			return err
		}
		length, flags := min(int64(binary.BigEndian.Uint32(p)), left), binary.BigEndian.Uint32(p[4:])
		if left -= length; length > 0 && len(q.dst) < q.limit {
			q.dst = append(q.dst, block.Status{Length: length, Hole: flags&wire.StatusHole != 0, Zero: flags&wire.StatusZero != 0})
		}
	}
	return nil
}
