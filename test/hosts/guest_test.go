package hosts

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/test/vm/host"
)

const (
	// timeout only ends a test that hangs. Three emulated guests may share two processors.
	timeout = 4 * time.Minute
	memory  = 1536 // MiB
	shell   = "exec /gabion/bin/shell"
)

// guest is a machine that runs scripts for a test.
type guest struct {
	t             *testing.T
	net           *network
	name, address string
	line          []string // of the emulator
	console       string   // a file with the output of all boots

	emulator *exec.Cmd
	off      <-chan struct{} // closed when the emulator has exited
}

func (n *network) newGuest(number int, line []string) *guest {
	g := &guest{t: n.t, net: n, name: fmt.Sprint("n", number), address: addressOf(number), line: line}
	g.console = filepath.Join(n.t.TempDir(), "console")
	n.t.Cleanup(func() {
		text, _ := os.ReadFile(g.console)
		if crash := regexp.MustCompile(`(?m)^.*(BUG:|Oops|general protection).*$`).Find(text); crash != nil {
			n.t.Errorf("the kernel of %s logged: %s", g.name, crash)
		}
		if kept := repository.Path("bin/hosts-" + n.t.Name() + "-" + g.name + ".log"); n.t.Failed() {
			n.t.Logf("the console of %s is in %s (%v)", g.name, kept, os.WriteFile(kept, text, 0o600))
		}
	})
	return g
}

// bootDebian installs and boots a guest with a blank NVMe drive on each machine.
func bootDebian(t *testing.T, machines ...*host.Machine) (guests []*guest) {
	n := newNetwork(t)
	for i, m := range machines {
		number := i + 1
		own, err := m.Install(t.Context(), t.TempDir(), fmt.Sprint("n", number), addressOf(number), hostAddress)
		testkit.Check(t, err)
		guests = append(guests, n.newGuest(number, own.System(memory, 1, n.port(number), shell)))
	}
	each(t, guests, boot)
	return guests
}

// boot starts a guest that is off, and waits until it runs scripts.
func boot(ctx context.Context, g *guest) error {
	console, err := os.OpenFile(g.console, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer console.Close()
	g.emulator = g.net.command(g.line...)
	g.emulator.Stdout, g.emulator.Stderr = console, console
	g.off = start(g.t, g.emulator)
	g.t.Cleanup(g.report) // before the emulator is killed
	return g.until(ctx, "true")
}

// report adds the journal to the console of a failed test.
func (g *guest) report() {
	if !g.t.Failed() || !g.running() {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	_, _ = g.try(ctx, "journalctl --no-pager --unit 'gabion*' --unit 'postgresql*' >/dev/console")
}

func (g *guest) running() bool {
	select {
	case <-g.off:
		return false
	default:
		return true
	}
}

// stream runs a script, and copies its output as it comes.
func (g *guest) stream(ctx context.Context, script string, to io.Writer) error {
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://"+g.address+":7000", strings.NewReader(script))
	if err != nil {
		return err
	}
	reply, err := g.net.client.Do(request)
	if err != nil {
		return err
	}
	defer reply.Body.Close()
	if _, err := io.Copy(to, reply.Body); err != nil {
		return err
	}
	if failure := reply.Trailer.Get("Failure"); failure != "" {
		return errors.New(failure)
	}
	return nil
}

func (g *guest) try(ctx context.Context, script string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var out strings.Builder
	err := g.stream(ctx, script, &out)
	if err != nil {
		err = fmt.Errorf("%s: %s: %w\n%s", g.name, script, err, &out)
	}
	return strings.TrimSpace(out.String()), err
}

// run returns the output of a script that must succeed.
func (g *guest) run(script string) string {
	g.t.Helper()
	out, err := g.try(g.t.Context(), script)
	testkit.Check(g.t, err)
	return out
}

// until repeats a script until it succeeds.
func (g *guest) until(ctx context.Context, script string) (err error) {
	wait.Within(ctx, timeout, time.Second, func() bool {
		_, err = g.try(ctx, script)
		return err == nil || !g.running()
	})
	return err
}

// await is until for a script that must succeed.
func (g *guest) await(script string) {
	g.t.Helper()
	testkit.Check(g.t, g.until(g.t.Context(), script))
}

// shutdownLimit is below systemd's 90 s, so a shutdown that waits for a unit's timeout fails.
const shutdownLimit = 75 * time.Second

// shutDown returns a step that runs reboot or poweroff, and leaves the guest off.
func shutDown(command string) func(context.Context, *guest) error {
	return func(ctx context.Context, g *guest) error {
		began := time.Now()
		ctx, cancel := context.WithTimeout(ctx, shutdownLimit)
		defer cancel()
		go func() { _, _ = g.try(ctx, command) }() // the reply may not arrive
		select {
		case <-g.off:
			g.t.Logf("%s: %s took %.0f s", g.name, command[strings.LastIndexByte(command, '\t')+1:], time.Since(began).Seconds())
			return nil
		case <-ctx.Done():
			return fmt.Errorf("%s: %s did not finish within %v", g.name, command, shutdownLimit)
		}
	}
}

// cutPower loses all that the guest has not handed to a disk.
func cutPower(_ context.Context, g *guest) error {
	err := g.emulator.Process.Kill()
	<-g.off
	return err
}
