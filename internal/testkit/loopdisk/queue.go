package loopdisk

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

// Pace is the speed of a device that serves one request at a time. The zero value has no limit.
type Pace struct {
	Rate  int64         // bytes per second, for reads and writes together
	Seek  time.Duration // of each read or write
	Flush time.Duration // of each flush
}

// The numbers of the NBD protocol. The product's own codec is not part of the rig that tests it.
const (
	nbdRead, nbdWrite, nbdFlush, nbdTrim, nbdZero = 0, 1, 3, 4, 6

	nbdFlags        = 1 | 1<<2 | 1<<5 | 1<<6 // has flags, flush, trim and zero
	nbdFlagFUA      = 1 << 3                 // the server accepts nbdCommandFUA
	nbdCommandFUA   = 1
	nbdOldstyle     = 0x00420281861253
	nbdReplyMagic   = 0x67446698
	nbdGreetingSize = 152
	nbdRequestSize  = 28
	nbdReplySize    = 16
)

func (p Pace) cost(command uint16, length int64) time.Duration {
	switch {
	case command == nbdFlush:
		return p.Flush
	case command != nbdRead && command != nbdWrite:
		return 0
	case p.Rate == 0:
		return p.Seek
	}
	return p.Seek + time.Duration(length*int64(time.Second)/p.Rate)
}

// queue serves an image over NBD, in the order of arrival. It never syncs the image, so that its
// speed does not depend on the machine's own disk.
type queue struct {
	gate   sync.Mutex // locked while the device hangs
	medium *medium    // nil unless the device can lose power

	mu   sync.Mutex
	pace Pace
	free time.Time // when the last request was due
}

func (q *queue) setPace(p Pace) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.pace = p
}

// wait takes a request's time. It makes up for short delays, so that a busy machine keeps the rate.
func (q *queue) wait(command uint16, length int64) {
	const slack = 5 * time.Millisecond
	q.mu.Lock()
	if earliest := time.Now().Add(-slack); q.free.Before(earliest) {
		q.free = earliest
	}
	q.free = q.free.Add(q.pace.cost(command, length))
	due := q.free
	q.mu.Unlock()
	time.Sleep(time.Until(due))
	q.gate.Lock()
	defer q.gate.Unlock()
}

// serve answers requests until the client leaves or the image fails.
func (q *queue) serve(conn io.ReadWriter, image *os.File) error {
	info, err := image.Stat()
	if err != nil {
		return err
	}
	be := binary.BigEndian
	greeting := be.AppendUint32(be.AppendUint64(be.AppendUint64([]byte("NBDMAGIC"), nbdOldstyle), uint64(info.Size())), nbdFlags)
	if _, err := conn.Write(append(greeting, make([]byte, nbdGreetingSize-len(greeting))...)); err != nil {
		return err
	}
	request, buffer := make([]byte, nbdRequestSize), make([]byte, nbdReplySize+32<<20)
	be.PutUint32(buffer, nbdReplyMagic)
	for {
		if _, err := io.ReadFull(conn, request); err != nil {
			return err
		}
		command, off, length := be.Uint16(request[6:]), int64(be.Uint64(request[16:])), int64(be.Uint32(request[24:]))
		q.wait(command, length)
		reply := buffer[:nbdReplySize]
		copy(reply[8:], request[8:16])
		c := change{off: off, length: length}
		switch command {
		case nbdRead:
			reply = buffer[:nbdReplySize+length]
			_, err = image.ReadAt(reply[nbdReplySize:], off)
		case nbdWrite:
			c.data = buffer[nbdReplySize:][:length]
			if _, err = io.ReadFull(conn, c.data); err != nil {
				return err
			}
			fallthrough
		case nbdTrim, nbdZero:
			err = errors.Join(c.apply(image), q.medium.record(c, be.Uint16(request[4:])&nbdCommandFUA != 0))
		case nbdFlush:
			err = q.medium.flush()
		default:
			err = fmt.Errorf("NBD command %d: %w", command, errors.ErrUnsupported)
		}
		if err == nil {
			_, err = conn.Write(reply)
		}
		if err != nil {
			return err
		}
	}
}

// change is a write, or a range that becomes a hole if data is nil.
type change struct {
	off, length int64
	data        []byte
}

func (c change) apply(image *os.File) error {
	if c.data == nil {
		return unix.Fallocate(int(image.Fd()), unix.FALLOC_FL_PUNCH_HOLE|unix.FALLOC_FL_KEEP_SIZE, c.off, c.length)
	}
	_, err := image.WriteAt(c.data, c.off)
	return err
}
