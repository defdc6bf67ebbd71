package kernel

import (
	"context"
	"fmt"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/child"
)

const timerAttribute = "queue/io_timeout" // milliseconds

var _ timerSetter = (*Linux)(nil)

// attributeChange names a device by its directory in sysfs.
type attributeChange struct {
	Dir, Backend, Name string
	Value              int64
}

// attributeCall runs in a daemon's worker process. Some kernels freeze the queue for the write, and a
// process that waits for a frozen queue cannot be killed.
func attributeCall() child.Call[attributeChange, struct{}] {
	return child.Call[attributeChange, struct{}]{
		Name:      "set a queue's attribute",
		Sentinels: []error{block.ErrUnavailable, block.ErrNotFound, block.ErrPrecondition, block.ErrInUse},
		Func: func(_ context.Context, c attributeChange) (struct{}, error) {
			d := &sysDir{path: c.Dir}
			lock, err := d.lockQueue(unix.LOCK_EX)
			if err != nil {
				return struct{}{}, err
			}
			defer func() { _ = lock.Close() }()
			return struct{}{}, d.set(c.Backend, c.Name, c.Value)
		},
	}
}

func init() { attributeCall().Register() }

// setAttribute may wait until the requests in flight are answered.
func (l *Linux) setAttribute(index int, backend, name string, value int64) error {
	if _, err := attributeCall().RunContext(context.Background(), attributeChange{l.device(index).path, backend, name, value}); err != nil {
		return fmt.Errorf("nbd%d: setting %s: %w", index, name, err)
	}
	return nil
}

// SetTimer makes a device without a request timeout resend within about a second of getting a new
// socket, instead of 30 s. It may wait until the requests in flight are answered.
func (l *Linux) SetTimer(index int, backend string) error {
	return l.setAttribute(index, backend, timerAttribute, requestTimer.Milliseconds())
}

// LacksTimer reports whether SetTimer would change a device. It returns false while the queue is
// being changed.
func (l *Linux) LacksTimer(index int) bool {
	d := l.device(index)
	lock, err := d.lockQueue(unix.LOCK_SH | unix.LOCK_NB)
	if err != nil {
		return false
	}
	defer func() { _ = lock.Close() }()
	timer := d.number(timerAttribute)
	return timer > 0 && timer != requestTimer.Milliseconds()
}
