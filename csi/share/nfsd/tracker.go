package nfsd

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"slices"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
)

// message is struct cld_msg of linux/nfsd/cld.h, version 1: a version byte, a command byte, a
// 16-bit status, a 32-bit id, and an argument. Numbers have the host's byte order.
type message [8 + 2 + 1024]byte

const (
	cldCreate     = 0
	cldRemove     = 1
	cldGraceDone  = 3
	cldGraceStart = 4
	cldGetVersion = 5
)

func (m *message) owner() string {
	return string(m[10:][:min(int(binary.NativeEndian.Uint16(m[8:])), len(m)-10)])
}

func (m message) withOwner(owner string) message {
	binary.NativeEndian.PutUint16(m[8:], uint16(copy(m[10:], owner)))
	return m
}

func (m message) withStatus(errno unix.Errno) message {
	binary.NativeEndian.PutUint16(m[2:], uint16(-int16(errno)))
	return m
}

// tracker keeps the records of which clients may reclaim after a restart, as nfsdcld does.
type tracker struct {
	record func(context.Context, []string) error

	mu      sync.Mutex
	owners  map[string]bool // the records; true until the owner has reclaimed
	inGrace bool
	began   bool // the kernel has asked for the records
}

func newTracker(owners []string, record func(context.Context, []string) error) *tracker {
	t := &tracker{record: record, owners: map[string]bool{}}
	for _, owner := range owners {
		t.owners[owner] = true
	}
	return t
}

func (t *tracker) started() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.began
}

func (t *tracker) awaited() (owners []string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for owner, awaited := range t.owners {
		if awaited && t.inGrace {
			owners = append(owners, owner)
		}
	}
	return owners
}

// run answers the kernel for as long as the server's process is alive. It records nothing once
// serving has ended. It calls fail, which must cut the clients off, before any answer that a record
// does not back.
func (t *tracker) run(alive, serving context.Context, path string, fail func(error)) {
	var pipe *os.File
	// The kernel creates the pipe as it starts, and waits a second for a reader.
	if !wait.Until(alive, 2*time.Millisecond, func() bool { pipe, _ = os.OpenFile(path, os.O_RDWR|unix.O_NONBLOCK, 0); return pipe != nil }) {
		return
	}
	defer context.AfterFunc(alive, func() { _ = pipe.Close() })()
	defer func() { _ = pipe.Close() }()
	for {
		if err := t.exchange(serving, upcalls{pipe}, fail); err != nil {
			fail(fmt.Errorf("%w: the NFS server's recovery pipe: %w", block.ErrUnavailable, err))
			return
		}
	}
}

// upcalls makes a pipe of rpc_pipefs block: it reports the end of the file while it is empty.
type upcalls struct{ *os.File }

func (u upcalls) Read(b []byte) (n int, err error) {
	raw, err := u.SyscallConn()
	if err != nil {
		return 0, err
	}
	waitErr := raw.Read(func(fd uintptr) bool {
		n, err = unix.Read(int(fd), b)
		return n != 0
	})
	return max(n, 0), errors.Join(err, waitErr)
}

// exchange answers one request. Its last byte is padding, and stays unread until the answer is
// ready: only then does the kernel repeat the request if this process dies.
func (t *tracker) exchange(ctx context.Context, pipe io.ReadWriter, fail func(error)) error {
	var m message
	if _, err := io.ReadFull(pipe, m[:len(m)-1]); err != nil {
		return err
	}
	answers, err := t.answer(ctx, m)
	if err != nil {
		fail(err)
	}
	if _, err := io.ReadFull(pipe, m[len(m)-1:]); err != nil {
		return err
	}
	for _, a := range answers {
		if _, err := pipe.Write(a[:]); err != nil {
			return err
		}
	}
	return nil
}

// answer returns the answers to a request, also with an error.
func (t *tracker) answer(ctx context.Context, m message) (answers []message, err error) {
	t.mu.Lock()
	next := maps.Clone(t.owners)
	t.mu.Unlock()
	before := len(next)
	switch m[1] {
	case cldGetVersion:
		m[8] = 1
	case cldGraceStart:
		for owner := range next {
			answers = append(answers, m.withOwner(owner).withStatus(unix.EINPROGRESS))
		}
	case cldCreate:
		next[m.owner()] = false
	case cldRemove:
		delete(next, m.owner())
	case cldGraceDone:
		maps.DeleteFunc(next, func(_ string, awaited bool) bool { return awaited })
	default:
		return []message{m.withStatus(unix.EOPNOTSUPP)}, nil
	}
	if len(next) != before {
		if err = context.Cause(ctx); err == nil {
			err = t.record(ctx, slices.Sorted(maps.Keys(next)))
		}
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.owners, t.began = next, t.began || m[1] == cldGraceStart
	t.inGrace = m[1] == cldGraceStart || t.inGrace && m[1] != cldGraceDone
	return append(answers, m.withStatus(0)), err
}
