package socket

import (
	"encoding/binary"
	"errors"
	"net"
	"os"
	"sync"
	"time"
)

// The record sizes of RFC 8446, section 5, in bytes.
const (
	headerSize  = 5
	minOverhead = headerSize + 1 + 16 // with the content type and the tag
	maxContent  = 16 << 10
	maxRecord   = headerSize + maxContent + 256
)

// recordSize returns the size of a record, including its header.
func recordSize(header []byte) int { return headerSize + int(binary.BigEndian.Uint16(header[3:])) }

var errKeyUpdates = errors.New("tls: the peer requested too many key updates")

// wire is the transport of an established tls.Conn. It exchanges ciphertext in memory, and leaves
// the system calls to the TLSConn.
type wire struct {
	net.Conn
	input []byte

	mu     sync.Mutex // the reader writes too: alerts, and answers to key updates
	output []byte
}

// Read reports the end of the input as a timeout, which a tls.Conn survives.
func (w *wire) Read(p []byte) (int, error) {
	if len(w.input) == 0 {
		return 0, os.ErrDeadlineExceeded
	}
	n := copy(p, w.input)
	w.input = w.input[n:]
	return n, nil
}

func (w *wire) Write(p []byte) (int, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if len(w.output) > 2*batchSize {
		return 0, errKeyUpdates
	}
	w.output = append(w.output, p...)
	return len(p), nil
}

func (*wire) SetWriteDeadline(time.Time) error { return nil }

// collectIn moves the output to buf, until the next take.
func (w *wire) collectIn(buf []byte) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.output = append(buf[:0], w.output...)
}

func (w *wire) take() (output []byte) {
	w.mu.Lock()
	defer w.mu.Unlock()
	output, w.output = w.output, nil
	return output
}
