package tunnel

import (
	"encoding/binary"
	"fmt"
	"io"
	"net"

	"github.com/gabion-storage/gabion/internal/block"
)

// ONC RPC over TCP, from RFC 5531. A record consists of fragments, and each starts with a mark that
// holds its length. A record starts with an id and a kind. A call continues with the RPC version
// and the program.
const (
	lastFragment = 1 << 31
	markSize     = 4
	minHeader    = 8
	callHeader   = 16

	kindCall, kindReply = 0, 1

	programUnavailable = 1
	systemError        = 5
)

const (
	// bufferSize is what a socket.TLSConn transfers in one system call. Sizes from 32 to 512 KiB give
	// the same throughput, because system calls and AES-GCM take most of the CPU time.
	bufferSize = 128 << 10
	// spliceSize is the size from which data moves between two TCP sockets within the kernel.
	spliceSize = 16 << 10
)

// header is the start of a record.
type header struct {
	id      uint32
	call    bool
	program uint32 // of a call; 0 if its first fragment is too short, which Linux never sends
}

// stream copies or drops the records of one direction. It writes the records of one read together,
// and always before it reads again.
type stream struct {
	from   io.Reader
	to     io.Writer
	splice *net.TCPConn     // to, if both ends are TCP sockets
	rest   io.LimitedReader // of the fragment that is being spliced

	// buffer[sent:next] waits to be written, and buffer[next:end] to be parsed.
	buffer          []byte
	sent, next, end int
}

func newStream(to io.Writer, from io.Reader) *stream {
	if _, plain := from.(*net.TCPConn); plain {
		if tcp, plain := to.(*net.TCPConn); plain {
			return &stream{from: from, to: to, splice: tcp, buffer: make([]byte, spliceSize)}
		}
	}
	return &stream{from: from, to: to, buffer: make([]byte, bufferSize)}
}

// peek returns the header of the next record.
func (s *stream) peek() (header, error) {
	if err := s.fill(markSize); err != nil {
		return header{}, err
	}
	size := int(min(s.word(0)&^lastFragment, callHeader))
	if size < minHeader {
		return header{}, fmt.Errorf("%w: an RPC record starts with %d bytes", block.ErrInvalid, size)
	}
	if err := s.fill(markSize + size); err != nil {
		return header{}, err
	}
	h := header{id: s.word(1), call: s.word(2) == kindCall}
	if h.call && size == callHeader {
		h.program = s.word(4)
	}
	return h, nil
}

// buffered reports whether a part of the next record has been read.
func (s *stream) buffered() bool { return s.next < s.end }

// advance consumes the next record, and copies it if keep is set.
func (s *stream) advance(keep bool) error {
	if !keep {
		if err := s.flush(); err != nil {
			return err
		}
	}
	for {
		if err := s.fill(markSize); err != nil {
			return err
		}
		mark := s.word(0)
		if err := s.consume(markSize+int64(mark&^lastFragment), keep); err != nil || mark&lastFragment != 0 {
			return err
		}
	}
}

func (s *stream) consume(size int64, keep bool) error {
	for {
		n := min(size, int64(s.end-s.next))
		if s.next += int(n); !keep {
			s.sent = s.next
		}
		if size -= n; size == 0 {
			return nil
		}
		if keep && s.splice != nil && size >= spliceSize {
			return s.spliceRest(size)
		}
		if err := s.fill(1); err != nil {
			return err
		}
	}
}

func (s *stream) spliceRest(size int64) error {
	if err := s.flush(); err != nil {
		return err
	}
	s.rest = io.LimitedReader{R: s.from, N: size}
	if n, err := s.splice.ReadFrom(&s.rest); err != nil || n == size {
		return err
	}
	return io.ErrUnexpectedEOF
}

// fill reads until size bytes wait to be parsed.
func (s *stream) fill(size int) error {
	if s.end-s.next >= size {
		return nil
	}
	if err := s.flush(); err != nil {
		return err
	}
	kept := copy(s.buffer, s.buffer[s.next:s.end])
	n, err := io.ReadAtLeast(s.from, s.buffer[kept:], size-kept)
	s.sent, s.next, s.end = 0, 0, kept+n
	return err
}

func (s *stream) flush() (err error) {
	if s.sent < s.next {
		_, err = s.to.Write(s.buffer[s.sent:s.next])
		s.sent = s.next
	}
	return err
}

func (s *stream) word(i int) uint32 { return binary.BigEndian.Uint32(s.buffer[s.next+4*i:]) }

// fail answers a call with an error status.
func fail(client io.Writer, call header, status uint32) error {
	// The zeros mean that the call was accepted, and that the reply has no verifier.
	return binary.Write(client, binary.BigEndian, []uint32{lastFragment | 24, call.id, kindReply, 0, 0, 0, status})
}

// refuse answers each call with SYSTEM_ERR, until the stream ends.
func refuse(client io.ReadWriter) error {
	for s := newStream(io.Discard, client); ; {
		h, err := s.peek()
		if err == nil {
			err = s.advance(false)
		}
		if err == nil && h.call { // any other record is the reply to a callback
			err = fail(client, h, systemError)
		}
		if err != nil {
			return err
		}
	}
}
