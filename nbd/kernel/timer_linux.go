package kernel

import (
	"context"
	"fmt"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/base/child"
	"github.com/gabion-storage/gabion/server/block"
)

const timerAttribute = "queue/io_timeout" // milliseconds

var _ timerSetter = (*Linux)(nil)

// timerChange names a device by its directory in sysfs.
type timerChange struct{ Dir, Backend string }

// timerCall runs in a daemon's worker process. Some kernels freeze the queue for the write, and a
// process that waits for a frozen queue cannot be killed.
func timerCall() child.Call[timerChange, struct{}] {
	return child.Call[timerChange, struct{}]{
		Name:      "set a device's timer",
		Sentinels: []error{block.ErrUnavailable, block.ErrNotFound, block.ErrPrecondition, block.ErrInUse},
		Func: func(_ context.Context, c timerChange) (struct{}, error) {
			d := &sysDir{path: c.Dir}
			lock, err := d.lockQueue(unix.LOCK_EX)
			if err != nil {
				return struct{}{}, err
			}
			defer func() { _ = lock.Close() }()
			return struct{}{}, d.set(c.Backend, timerAttribute, requestTimer.Milliseconds())
		},
	}
}

func init() { timerCall().Register() }

// SetTimer makes a device without a request timeout resend within about a second of getting a new
// socket, instead of 30 s. It may wait until the requests in flight are answered.
func (l *Linux) SetTimer(index int, backend string) error {
	if _, err := timerCall().RunContext(context.Background(), timerChange{l.device(index).path, backend}); err != nil {
		return fmt.Errorf("nbd%d: setting %s: %w", index, timerAttribute, err)
	}
	return nil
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
