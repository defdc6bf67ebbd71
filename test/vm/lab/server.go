package lab

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/netns"
)

// Gabion is the binary under test.
const Gabion = "/gabion/bin/gabion"

// timeout is how long a process may take to become ready under emulation.
const timeout = 60 * time.Second

// startPoll is the polling interval for a starting process. Under emulation, polling takes CPU time
// that the process needs to start.
const startPoll = 100 * time.Millisecond

// Server is a `gabion server` in the storage namespace, running or not. It restarts on the same
// data.
type Server struct {
	t      *T
	Addr   string   // where it listens: AddrA or AddrB
	Flags  []string // added to the command line at the next start
	Disk   string   // directory of its disk
	place  []string // flags that set its place in the cluster
	secure bool     // it runs without --insecure
	dir    string
	proc   *Process
}

// Server starts a fresh server at AddrA and waits until it is ready.
func (t *T) Server(flags ...string) *Server {
	s := t.NewServer(flags...)
	s.Start()
	return s
}

// NewServer configures a server without starting it. Its data lies in the scenario's directory, so
// that after a power cut the same call finds it again.
func (t *T) NewServer(flags ...string) *Server {
	return t.newServer("server", AddrA, []string{"--node", "s1", "--rack", "r1", "--bootstrap"}, flags)
}

// NewRacks configures three servers in three racks. The first bootstraps the cluster, so start them
// in order.
func (t *T) NewRacks(flags ...string) []*Server {
	first := t.NewServer(flags...)
	join := func(n, addr string) *Server {
		return t.newServer("server"+n, addr, []string{"--node", "s" + n, "--rack", "r" + n, "--join", first.Metadata()}, flags)
	}
	return []*Server{first, join("2", AddrB), join("3", addrC)}
}

func (t *T) newServer(name, addr string, place, flags []string) *Server {
	t.Net()
	s := &Server{t: t, Addr: addr, Flags: flags, place: place, dir: filepath.Join(t.Dir, name)}
	s.Disk = filepath.Join(s.dir, "disk")
	for _, d := range []string{filepath.Join(s.dir, "data"), s.Disk} {
		t.Check(os.MkdirAll(d, 0o700), "laying out the server")
	}
	t.Cleanup(func() { s.proc.end() })
	return s
}

// Args is the server's command line. Disks use direct I/O, as in the chart, unless Flags override it.
func (s *Server) Args() []string {
	return slices.Concat([]string{s.t.Binary, "server", "--insecure=" + strconv.FormatBool(!s.secure), "--data", filepath.Join(s.dir, "data"), "--disk", s.Disk,
		"--listen", s.Addr, "--io-mode", "direct", "--fault-injection", "--log-format", "text"}, s.place, s.Flags)
}

// Start runs the process and waits until it is ready to serve.
func (s *Server) Start() {
	s.Launch()
	s.WaitReady()
}

// Launch runs the process and does not wait.
func (s *Server) Launch() {
	s.proc = s.t.launch(Spec{Name: filepath.Base(s.dir), NS: storageNS, Args: s.Args()})
}

// WaitReady waits until the server says that it is ready.
func (s *Server) WaitReady() {
	began := time.Now()
	for {
		if status, _, err := s.HTTP(http.MethodGet, "/readyz", ""); err == nil && status == http.StatusOK {
			return
		}
		if !s.proc.Running() {
			s.t.Fatalf("the server ended: %v", s.proc.Err())
		}
		if time.Since(began) > timeout {
			s.t.Fatalf("the server is not ready within %v", timeout)
		}
		s.t.Pause(startPoll)
	}
}

// Node is the server's name in the cluster.
func (s *Server) Node() string { return s.place[1] }

// Process is the present process, for Kill, Freeze, Thaw and Terminate.
func (s *Server) Process() *Process { return s.proc }

// Kill ends the process by SIGKILL.
func (s *Server) Kill() { s.proc.Kill() }

// Restart kills the process if it runs and starts it again at addr.
func (s *Server) Restart(addr string) {
	s.proc.Kill()
	s.Addr = addr
	s.Start()
}

// HTTP sends a request to the server's HTTP port, bypassing injected packet loss.
func (s *Server) HTTP(method, path, body string) (int, string, error) {
	ctx, cancel := context.WithTimeout(s.t.ctx, 10*time.Second)
	defer cancel()
	return ask(ctx, method, "http://"+s.Addr+":7480"+path, body)
}

// ask makes an HTTP request from the storage namespace.
func ask(ctx context.Context, method, url, body string) (int, string, error) {
	r, err := http.NewRequestWithContext(ctx, method, url, strings.NewReader(body))
	if err != nil {
		return 0, "", err
	}
	r.Close = true
	client := http.Client{Transport: &http.Transport{DialContext: netns.Dialer(storageFile), DisableKeepAlives: true}}
	answer, err := client.Do(r)
	if err != nil {
		return 0, "", err
	}
	defer func() { _ = answer.Body.Close() }()
	b, err := io.ReadAll(answer.Body)
	return answer.StatusCode, string(b), err
}

// Metadata is the address of the metadata service.
func (s *Server) Metadata() string { return s.Addr + ":7400" }

// CLI runs `gabion args…` beside the server, bypassing injected packet loss; a failure ends the
// scenario.
func (s *Server) CLI(args ...string) string {
	out, err := s.TryCLI(args...)
	s.t.Check(err, "gabion %s", strings.Join(args, " "))
	return out
}

// TryCLI is CLI for commands that may fail.
func (s *Server) TryCLI(args ...string) (string, error) {
	return run(s.t.ctx, "nsenter", append([]string{"--net=/run/netns/" + storageNS, "--", s.t.Binary, "--server", s.Metadata()}, args...)...)
}

// Volume creates a volume with one replica.
func (s *Server) Volume(name, size string, flags ...string) {
	s.CLI(append([]string{"volume", "create", name, "--size", size, "--replicas", "1"}, flags...)...)
}

// Attach attaches a volume to a node and returns the export's URI.
func (s *Server) Attach(name, node string) string {
	for word := range strings.FieldsSeq(s.CLI("attach", name, "--node", node)) {
		if strings.HasPrefix(word, "nbd://") {
			return word
		}
	}
	s.t.Fatalf("gabion attach %s printed no nbd:// URI", name)
	return ""
}

// Detach revokes a node's attachment, as an operator on another machine would. The node's devices
// remain.
func (s *Server) Detach(name, node string) {
	s.CLI("detach", name, "--node", node, "--state", elsewhere(s.t))
}

// elsewhere is the state directory of a machine that is none of the consumers.
func elsewhere(t *T) string {
	dir := filepath.Join(t.Dir, "elsewhere.state")
	t.Check(os.MkdirAll(dir, 0o700), "the state of another machine")
	t.Check(os.WriteFile(filepath.Join(dir, "node"), []byte("elsewhere\n"), 0o600), "the state of another machine")
	return dir
}

// Serves returns the name of a volume's primary according to this server, or "" if it is currently
// unknown.
func (s *Server) Serves(v *Volume) string {
	var shown struct {
		Primary struct{ Node string }
	}
	if out, err := s.TryCLI("volume", "show", v.Name, "-o", "json"); err == nil {
		s.t.Check(json.Unmarshal([]byte(out), &shown), "gabion volume show")
	}
	return shown.Primary.Node
}

// Used is what the server's disk holds, in bytes.
func (s *Server) Used() int64 {
	var n int64
	err := filepath.WalkDir(s.Disk, func(path string, d os.DirEntry, err error) error {
		var st syscall.Stat_t
		if err == nil && d.Type().IsRegular() {
			if err = syscall.Stat(path, &st); err == nil {
				n += st.Blocks * 512
			}
		}
		if errors.Is(err, fs.ErrNotExist) { // it is being deleted
			return nil
		}
		return err
	})
	s.t.Check(err, "the server's disk")
	return n
}

// Revoke ends one attachment of a volume.
func (s *Server) Revoke(v *Volume, attachment string) {
	api, err := client.Dial([]string{s.Metadata()})
	s.t.Check(err, "the metadata service")
	defer func() { _ = api.Close() }()
	_, err = api.Detach(s.t.ctx, &metapb.DetachRequest{Volume: &metapb.VolumeRef{Id: v.ID}, AttachmentId: attachment})
	s.t.Check(err, "revoking attachment %s", attachment)
}
