package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/gabion-storage/gabion/internal/daemon"
	"github.com/gabion-storage/gabion/test/netns"
)

// timeout limits every wait on a server. It is generous because the machine may be busy.
const timeout = 60 * time.Second

// acceptTemporaryStorage keeps the status healthy wherever the temporary directory is.
const acceptTemporaryStorage = "GABION_ACCEPT_RISK=volatile,barriers"

// Options say what server to start. Only Binary and Dir are needed.
type Options struct {
	Binary string
	Dir    string   // holds data, disks, the NBD socket and the log
	Node   string   // default: n1
	Rack   string   // default: r1
	Join   string   // servers to join; default: it bootstraps a cluster
	Disks  []string // nil: one, Dir/disk; made if absent
	Flags  []string // added to the command line
	Env    []string // added to the environment
	TLS    bool     // it bootstraps or joins a cluster that requires TLS
	Token  string   // the join token
	// DetectsType omits --disk-type, which the oldest release lacks.
	DetectsType bool
	// Ports of another Server to take over, for a second server on the same node.
	Ports *Ports
	In    *Rack // nil: in the caller's network namespace, on 127.0.0.1
	// Machine takes the server's command line and listening ports, and returns a command line that
	// boots a VM and runs the server there. Data and disks are then in the VM, below MachineDir,
	// and Kill cuts its power. If nil, the server runs on this host.
	Machine func(args []string, ports []int) []string
}

// MachineDir holds data and disks of a server that has a machine of its own.
const MachineDir = "/data"

// Ports are the ports on which a server listens, all on its Host.
type Ports struct{ Metadata, Raft, Replica, NBD, HTTP int }

// Server is one `gabion server`, whether or not its process is running.
type Server struct {
	Options
	Ports  Ports
	Socket string // of NBD

	mu     sync.Mutex
	cmd    *exec.Cmd
	exited chan struct{} // closed when cmd has ended
	err    error         // of cmd, once exited
}

// Start configures a fresh server and waits until it is ready. When a port that was free is taken
// meanwhile, it tries others.
func Start(ctx context.Context, o Options) (*Server, error) {
	var err error
	for range 5 {
		var s *Server
		if s, err = New(o); err != nil {
			return nil, err
		}
		if err = s.Start(ctx); err == nil {
			return s, nil
		}
		s.Kill()
		if o.Ports != nil || !strings.Contains(s.Log(), "address already in use") {
			break
		}
	}
	return nil, err
}

// New configures a server without starting it.
func New(o Options) (*Server, error) {
	o.Node, o.Rack = cmp.Or(o.Node, "n1"), cmp.Or(o.Rack, "r1")
	s := &Server{Options: o}
	if o.Disks == nil {
		s.Disks = []string{filepath.Join(s.home(), "disk")}
	}
	s.Socket = filepath.Join(s.home(), "nbd.sock")
	dirs := []string{o.Dir}
	if o.Machine == nil {
		dirs = append(append(dirs, s.data()), s.Disks...)
	}
	for _, dir := range dirs {
		if err := os.MkdirAll(dir, 0o700); err != nil {
			return nil, err
		}
	}
	if o.Ports != nil {
		s.Ports = *o.Ports
		return s, nil
	}
	ports, err := daemon.FreePorts(5)
	if err != nil {
		return nil, err
	}
	s.Ports = Ports{Metadata: ports[0], Raft: ports[1], Replica: ports[2], NBD: ports[3], HTTP: ports[4]}
	return s, nil
}

// home is the server's directory on the machine where it runs.
func (s *Server) home() string {
	if s.Machine != nil {
		return MachineDir
	}
	return s.Dir
}

func (s *Server) data() string { return filepath.Join(s.home(), "data") }

// Host is the address that others reach the server at.
func (s *Server) Host() string {
	if s.In != nil {
		return s.In.Address
	}
	return "127.0.0.1"
}

// Args is the server's command line. Disks use direct I/O, as in the chart, unless Flags override it.
// They also have one type: directories and loop devices would differ, and make volumes mixed.
func (s *Server) Args() []string {
	args := []string{"server", "--node", s.Node, "--rack", s.Rack, "--data", s.data(),
		"--listen", "127.0.0.1", "--nbd-socket", s.Socket, "--io-mode", "direct"}
	if !s.DetectsType {
		args = append(args, "--disk-type", "ssd")
	}
	if s.In != nil {
		args = append(args, "--listen", "0.0.0.0", "--advertise", s.Host()) // private network
	}
	if s.TLS {
		args = append(args, "--tls", "on")
	} else if s.In != nil || s.Join == "" { // on loopback, a server joins a plain cluster without the flag
		args = append(args, "--insecure")
	}
	if len(s.Disks) > 0 {
		args = append(args, "--disk", strings.Join(s.Disks, ","))
	}
	if s.Join != "" {
		args = append(args, "--join", s.Join)
	} else {
		args = append(args, "--bootstrap")
	}
	for _, p := range []struct {
		flag string
		port int
	}{{"metadata", s.Ports.Metadata}, {"raft", s.Ports.Raft}, {"replica", s.Ports.Replica}, {"nbd", s.Ports.NBD}, {"http", s.Ports.HTTP}} {
		args = append(args, fmt.Sprintf("--%s-port=%d", p.flag, p.port))
	}
	return append(args, s.Flags...)
}

// command returns the command that runs gabion on the server's host.
func (s *Server) command(args []string) []string {
	return s.there(append([]string{s.Binary}, args...))
}

// there is a command line that runs another one in the server's network namespace.
func (s *Server) there(line []string) []string {
	if s.In == nil {
		return line
	}
	return inNamespace(s.In.Namespace(), line)
}

// Start runs the process and waits until it is ready to serve.
func (s *Server) Start(ctx context.Context) error {
	if err := s.Launch(); err != nil {
		return err
	}
	return s.WaitReady(ctx)
}

// Launch runs the process and does not wait.
func (s *Server) Launch() error {
	log, err := os.OpenFile(s.LogPath(), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer func() { _ = log.Close() }()
	line := s.command(s.Args())
	if s.Machine != nil {
		p := s.Ports
		line = s.there(s.Machine(s.Args(), []int{p.Metadata, p.Raft, p.Replica, p.NBD, p.HTTP}))
	}
	cmd := exec.Command(line[0], line[1:]...)
	cmd.Stdout, cmd.Stderr = log, log
	cmd.Env = slices.Concat(os.Environ(), []string{"GABION_JOIN_TOKEN=" + s.Token, acceptTemporaryStorage}, s.Env)
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL} // nothing is left behind
	if err := cmd.Start(); err != nil {
		return err
	}
	exited := make(chan struct{})
	s.mu.Lock()
	defer s.mu.Unlock()
	s.cmd, s.exited, s.err = cmd, exited, nil
	go func() {
		err := cmd.Wait()
		s.mu.Lock()
		s.err = err
		s.mu.Unlock()
		close(exited)
	}()
	return nil
}

// WaitReady returns when the server reports that it is ready, or with the end of its log when it
// has exited or takes too long.
func (s *Server) WaitReady(ctx context.Context) error {
	limit, every := timeout, 2*time.Millisecond
	if s.Machine != nil { // an emulated one boots for long, and for longer if it is asked often
		limit, every = 3*timeout, 200*time.Millisecond
	}
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	poll := time.NewTicker(every)
	defer poll.Stop()
	for {
		if s.isReady(ctx) {
			return nil
		}
		select {
		case <-poll.C:
		case <-s.Exited():
			return fmt.Errorf("the server exited (%v): %s", s.exitError(), s.logTail())
		case <-ctx.Done():
			return fmt.Errorf("the server is not ready: %w: %s", ctx.Err(), s.logTail())
		}
	}
}

// isReady probes once. A booting machine may never answer a probe that came too early.
func (s *Server) isReady(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	status, _, err := s.Get(ctx, "/readyz")
	return err == nil && status == http.StatusOK
}

// Get asks the server's HTTP port and returns status and body.
func (s *Server) Get(ctx context.Context, path string) (int, string, error) {
	return s.HTTP(ctx, http.MethodGet, path, "")
}

// HTTP sends one request to the server's HTTP port.
func (s *Server) HTTP(ctx context.Context, method, path, body string) (int, string, error) {
	url := fmt.Sprintf("http://127.0.0.1:%d%s", s.Ports.HTTP, path)
	r, err := http.NewRequestWithContext(ctx, method, url, strings.NewReader(body))
	if err != nil {
		return 0, "", err
	}
	r.Close = true // each process of this server gets connections of its own
	client := http.DefaultClient
	if s.In != nil {
		client = &http.Client{Transport: &http.Transport{DialContext: netns.Dialer(fmt.Sprintf("/proc/%d/ns/net", s.In.Namespace()))}}
	}
	answer, err := client.Do(r)
	if err != nil {
		return 0, "", err
	}
	defer func() { _ = answer.Body.Close() }()
	b, err := io.ReadAll(answer.Body)
	return answer.StatusCode, string(b), err
}

// PID is the process's id, 0 if none was started.
func (s *Server) PID() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.cmd == nil {
		return 0
	}
	return s.cmd.Process.Pid
}

// Exited is closed when the process has ended.
func (s *Server) Exited() <-chan struct{} {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.exited
}

func (s *Server) exitError() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.err
}

// Signal sends sig to the process.
func (s *Server) Signal(sig os.Signal) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.cmd.Process.Signal(sig)
}

// Kill ends the process by SIGKILL and waits for its end. Harmless if it has ended.
func (s *Server) Kill() {
	if s.PID() == 0 {
		return
	}
	_ = s.Signal(syscall.SIGKILL)
	<-s.Exited()
}

// Stop ends the process by SIGTERM. An exit code other than 0, or none in time, is an error.
func (s *Server) Stop() error {
	if err := s.Signal(syscall.SIGTERM); err != nil && !errors.Is(err, os.ErrProcessDone) {
		return err
	}
	select {
	case <-s.Exited():
	case <-time.After(timeout):
		s.Kill()
		return fmt.Errorf("the server did not end on SIGTERM: %s", s.logTail())
	}
	if err := s.exitError(); err != nil {
		return fmt.Errorf("the server ended with %w: %s", err, s.logTail())
	}
	return nil
}

// Wait waits for the process to end by itself and returns its exit code.
func (s *Server) Wait(ctx context.Context) (int, error) {
	select {
	case <-s.Exited():
		s.mu.Lock()
		defer s.mu.Unlock()
		return s.cmd.ProcessState.ExitCode(), nil
	case <-ctx.Done():
		return 0, fmt.Errorf("the server did not end: %w: %s", ctx.Err(), s.logTail())
	}
}

// LogPath is where the output of all the server's processes goes.
func (s *Server) LogPath() string { return filepath.Join(s.Dir, "server.log") }

// Log is the output so far.
func (s *Server) Log() string {
	b, err := os.ReadFile(s.LogPath())
	if err != nil && !errors.Is(err, os.ErrNotExist) { // it is made by the first start
		return err.Error()
	}
	return string(b)
}

func (s *Server) logTail() string {
	log := s.Log()
	return "log:\n" + log[max(0, len(log)-4000):]
}
