package rawdisk

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/blockstat"
	"github.com/gabion-storage/gabion/internal/tool"
	"github.com/gabion-storage/gabion/internal/wait"
)

const (
	readLimit   = 20 * time.Second // for one read; a drive may have to spin up
	changeLimit = 3 * time.Minute  // for mkfs, or a mount that replays its log
)

// errHung marks a program that was abandoned.
var errHung = errors.New("is not responding")

// runner runs programs that access one device.
type runner struct {
	limit  time.Duration
	device string   // for messages
	sys    string   // the device's directory in sysfs, if it is known
	file   *os.File // if set, their descriptor 3
}

// do applies the time limit to work in another process. The work must not wait for that process
// once its context has ended, because a hung device makes the process unkillable.
func (r runner) do(ctx context.Context, name string, work func(context.Context) error) error {
	limited, cancel := context.WithTimeout(ctx, r.limit)
	defer cancel()
	if !awaitProgress(limited, device{sys: r.sys}) {
		return cmp.Or(ctx.Err(), fmt.Errorf("%w: %s %w (it completed no request in %v): check the kernel log", block.ErrIO, r.device, errHung, r.limit))
	}
	err := work(limited)
	if err != nil && limited.Err() != nil {
		return cmp.Or(ctx.Err(), fmt.Errorf("%w: %s %w (%s took more than %v): check the kernel log", block.ErrIO, r.device, errHung, name, r.limit))
	}
	return err
}

// run returns the program's standard output.
func (r runner) run(ctx context.Context, program string, args ...string) (stdout string, err error) {
	c := tool.Command{Program: find(program), Args: args}
	if r.file != nil {
		c.Files = []*os.File{r.file}
	}
	err = r.do(ctx, program, func(ctx context.Context) error {
		out, err := c.RunContext(ctx)
		switch {
		case err == nil:
			stdout = string(out.Stdout)
			return nil
		case errors.Is(err, exec.ErrNotFound):
			return fmt.Errorf("%w: the program %s is missing: install xfsprogs, util-linux and mount", block.ErrUnsupported, program)
		}
		line, _, _ := strings.Cut(strings.TrimSpace(out.Stderr), "\n")
		return fmt.Errorf("%w: %s of %s failed (%w): %s", block.ErrIO, program, r.device, err, line)
	})
	return stdout, err
}

// awaitProgress waits until a device is idle, or completes a request. A program that joined the
// queue of a hung device could not be killed, and would keep its container from ending.
func awaitProgress(ctx context.Context, d device) bool {
	if d.sys == "" {
		return true
	}
	before := d.stat()
	for {
		if now := d.stat(); now.InFlight == 0 || now.Completed != before.Completed {
			return true
		}
		if !wait.Sleep(ctx, 10*time.Millisecond) {
			return false
		}
	}
}

// stat returns the device's statistics, or zeros.
func (d device) stat() blockstat.Stat {
	stat, _ := blockstat.Parse(d.attribute("stat"))
	return stat
}

// find also looks in the sbin directories, which an ordinary user's PATH lacks.
func find(program string) string {
	for _, name := range []string{program, "/usr/sbin/" + program, "/sbin/" + program} {
		if path, err := exec.LookPath(name); err == nil {
			return path
		}
	}
	return program
}
