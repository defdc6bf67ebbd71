package socket

import (
	"crypto/tls"
	"errors"
	"net"
	"os"
	"sync"
	"time"
)

// libraryRecords passes records through a tls.Conn. It serves ChaCha20-Poly1305, which the standard
// library offers in no other way, and whose keys need no updates.
type libraryRecords struct {
	session *tls.Conn
	memory  *memoryConn
}

func newLibraryRecords(session *tls.Conn, transport *switchedConn) libraryRecords {
	memory := &memoryConn{Conn: transport.Conn}
	transport.Conn = memory
	return libraryRecords{session, memory}
}

func (r libraryRecords) seal(batch, content []byte) ([]byte, error) {
	_, err := r.session.Write(content)
	return r.memory.drain(batch), err
}

func (r libraryRecords) sealEnd(batch []byte) ([]byte, error) {
	err := r.session.CloseWrite()
	return r.memory.drain(batch), err
}

func (r libraryRecords) open(dst, record []byte) (int, error) {
	r.memory.input = record
	n, err := r.session.Read(dst)
	r.memory.input = nil
	if errors.Is(err, os.ErrDeadlineExceeded) { // the record had no data
		return 0, nil
	}
	return n, err
}

// memoryConn is the transport of a tls.Conn that must not touch the socket.
type memoryConn struct {
	net.Conn
	input []byte

	mu     sync.Mutex // the reader writes too, to answer a key update
	output []byte
}

// Read reports the end of the input as a timeout, which a tls.Conn survives.
func (c *memoryConn) Read(p []byte) (int, error) {
	if len(c.input) == 0 {
		return 0, os.ErrDeadlineExceeded
	}
	n := copy(p, c.input)
	c.input = c.input[n:]
	return n, nil
}

func (c *memoryConn) Write(p []byte) (int, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.output) > 2*maxRecord { // a flood of key updates
		return 0, errMalformed
	}
	c.output = append(c.output, p...)
	return len(p), nil
}

func (*memoryConn) SetWriteDeadline(time.Time) error { return nil }

// drain moves the output to the end of batch.
func (c *memoryConn) drain(batch []byte) []byte {
	c.mu.Lock()
	defer c.mu.Unlock()
	batch, c.output = append(batch, c.output...), c.output[:0]
	return batch
}
