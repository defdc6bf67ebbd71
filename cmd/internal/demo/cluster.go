package demo

import (
	"bufio"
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
	"strings"
	"syscall"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/daemon"
	"github.com/gabion-storage/gabion/raft/view"
)

// cluster is the demo's servers, each with one disk. The first bootstraps, and the last joins late.
type cluster []*child

// newCluster puts two of the first servers in one rack, and the last in a rack of its own. That
// gives the planner a reason to move data: it would also balance by fill, but directories of one
// file system are all equally full.
func newCluster(dir string, keep bool) (cluster, error) {
	racks := []string{"r1", "r2", "r1", "r3"}
	ports, err := daemon.FreePorts(len(racks) * len(PortNames))
	if err != nil {
		return nil, err
	}
	var all cluster
	for i, rack := range racks {
		c := &child{
			name: fmt.Sprintf("n%d", i+1), rack: rack, keep: keep,
			ports: ports[i*len(PortNames):][:len(PortNames)],
		}
		c.dir = filepath.Join(dir, c.name)
		if i > 0 {
			c.join = all[0].metadata()
		}
		if err := os.MkdirAll(c.disk(), 0o700); err != nil {
			return nil, err
		}
		all = append(all, c)
	}
	return all, nil
}

// primary returns the volume's initial primary. It is not the bootstrap server, which is the only
// Raft voter for the first few seconds and so must not be killed.
func (c cluster) primary() *child { return c[1] }

// secondary returns a server that holds a replica but is not the initial primary.
func (c cluster) secondary() *child { return c[2] }

// initialServers returns the servers that hold the volume's replicas at first.
func (c cluster) initialServers() []*child { return c[:tourReplicas] }

// lastServer returns the server that joins last.
func (c cluster) lastServer() *child { return c[tourReplicas] }

// metadata returns the servers' addresses in the format of --server.
func (c cluster) metadata() string { return strings.Join(view.All((*child).metadata, c), ",") }

// pids returns the servers' process ids as arguments for kill.
func (c cluster) pids() string {
	return strings.Join(view.All(func(s *child) string { return strconv.Itoa(s.cmd.Process.Pid) }, c), " ")
}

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

// page is the `gabion ui` that --keep leaves running.
type page struct {
	pid int
	url string
}

// servePage starts `gabion ui`, and waits for it to print its address.
func (t *tour) servePage(ctx context.Context) (string, error) {
	self, err := os.Executable()
	if err != nil {
		return "", err
	}
	log, err := os.Create(filepath.Join(filepath.Dir(t.cluster[0].dir), "ui.log"))
	if err != nil {
		return "", err
	}
	defer log.Close()
	// The empty flags override environment variables, which describe another cluster.
	cmd := exec.Command(self, "ui", "--server", t.servers, "--listen=127.0.0.1:0", "--credentials=", "--target=")
	cmd.Stderr, cmd.SysProcAttr = log, &syscall.SysProcAttr{Setpgid: true}
	out, err := cmd.StdoutPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		return "", err
	}
	ctx, cancel := context.WithTimeout(ctx, 20*time.Second)
	defer cancel()
	spare := context.AfterFunc(ctx, func() { _ = cmd.Process.Kill() })
	line, err := bufio.NewReader(out).ReadString('\n')
	if err != nil || !spare() {
		ended := cmd.Wait()
		said, _ := os.ReadFile(log.Name())
		return "", fmt.Errorf("%w: gabion ui did not start (%v): %s", block.ErrUnavailable, ended, said)
	}
	t.page = page{cmd.Process.Pid, strings.TrimSpace(line)}
	return "a read-only web page", nil
}
