package demo

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"syscall"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// child is a server process that the demo starts, kills and restarts.
type child struct {
	name, rack string
	dir        string
	ports      []int  // in the order of PortNames
	join       string // address for --join; empty: --bootstrap
	token      string // for GABION_JOIN_TOKEN
	keep       bool   // outlives its parent
	cmd        *exec.Cmd
	ended      chan error
}

// PortNames lists a server's ports as its --NAME-port flags spell them.
var PortNames = [...]string{"metadata", "raft", "replica", "nbd", "http"}

// PortFlags returns a server's port flags, given ports in the order of PortNames.
func PortFlags(ports []int) (flags []string) {
	for i, name := range PortNames {
		flags = append(flags, fmt.Sprintf("--%s-port=%d", name, ports[i]))
	}
	return flags
}

func (c *child) disk() string { return filepath.Join(c.dir, "disk") }

func (c *child) logFile() string { return filepath.Join(c.dir, "server.log") }

func (c *child) metadata() string { return net.JoinHostPort("127.0.0.1", strconv.Itoa(c.ports[0])) }

func (c *child) nbd() string { return net.JoinHostPort("127.0.0.1", strconv.Itoa(c.ports[3])) }

func (c *child) socket() string { return filepath.Join(c.dir, "nbd.sock") }

func (c *child) args() []string {
	entry := "--bootstrap"
	if c.join != "" {
		entry = "--join=" + c.join
	}
	return append([]string{
		"server", "--node", c.name, "--rack", c.rack, "--data", filepath.Join(c.dir, "data"), "--disk", c.disk(),
		entry, "--harden=false", "--accept-risk=volatile,barriers", "--nbd-socket", c.socket(),
	}, PortFlags(c.ports)...)
}

// start returns when the server is ready: its disk is registered by then. It must be called from
// the goroutine that Run locked to its thread.
func (c *child) start(ctx context.Context) error {
	self, err := os.Executable()
	if err != nil {
		return err
	}
	log, err := os.OpenFile(c.logFile(), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer log.Close()
	cmd := exec.Command(self, c.args()...)
	cmd.Env = append(os.Environ(), "GABION_JOIN_TOKEN="+c.token)
	cmd.Stdout, cmd.Stderr = log, log
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true} // Ctrl-C reaches only the demo, which cleans up
	if !c.keep {
		cmd.SysProcAttr.Pdeathsig = syscall.SIGKILL // leave no server behind if the demo dies
	}
	if err := cmd.Start(); err != nil {
		return err
	}
	c.cmd, c.ended = cmd, make(chan error, 1)
	ended := c.ended
	go func() { ended <- cmd.Wait() }()
	return c.waitReady(ctx)
}

func (c *child) waitReady(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, 20*time.Second)
	defer cancel()
	for {
		if _, err := c.get(ctx, "/readyz"); err == nil {
			return nil
		}
		select {
		case err := <-c.ended:
			c.ended <- err
			return fmt.Errorf("%w: server %s exited (%v); its log ends with:\n%s", block.ErrUnavailable, c.name, err, c.logTail())
		case <-ctx.Done():
			return fmt.Errorf("%w: server %s is not ready: %w; its log ends with:\n%s", block.ErrUnavailable, c.name, ctx.Err(), c.logTail())
		case <-time.After(10 * time.Millisecond):
		}
	}
}

// get fetches a path from the server's HTTP port.
func (c *child) get(ctx context.Context, path string) (string, error) {
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, fmt.Sprintf("http://127.0.0.1:%d%s", c.ports[4], path), nil)
	if err != nil {
		return "", err
	}
	answer, err := http.DefaultClient.Do(r)
	if err != nil {
		return "", fmt.Errorf("%w: server %s: %w", block.ErrUnavailable, c.name, err)
	}
	defer answer.Body.Close()
	body, err := io.ReadAll(answer.Body)
	if err == nil && answer.StatusCode != http.StatusOK {
		err = fmt.Errorf("%w: server %s: %s", block.ErrUnavailable, c.name, bytes.TrimSpace(body))
	}
	return string(body), err
}

func (c *child) logTail() string {
	b, err := os.ReadFile(c.logFile())
	if err != nil {
		return err.Error()
	}
	lines := bytes.Split(bytes.TrimSpace(b), []byte("\n"))
	return string(bytes.Join(lines[max(0, len(lines)-5):], []byte("\n")))
}

// kill sends SIGKILL and waits for the server to exit.
func (c *child) kill() error {
	if c.cmd == nil {
		return nil
	}
	err := c.cmd.Process.Kill()
	<-c.ended
	c.cmd = nil
	if errors.Is(err, os.ErrProcessDone) {
		return nil
	}
	return err
}

// stop shuts the server down gracefully, and kills it if that takes too long.
func (c *child) stop() error {
	if c.cmd == nil {
		return nil
	}
	if err := c.cmd.Process.Signal(syscall.SIGTERM); err != nil && !errors.Is(err, os.ErrProcessDone) {
		return err
	}
	select {
	case err := <-c.ended:
		c.cmd = nil
		return err
	case <-time.After(15 * time.Second):
		return errors.Join(fmt.Errorf("%w: server %s did not stop within 15s", block.ErrUnavailable, c.name), c.kill())
	}
}
