package cli

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/cmd/internal/demo"
	"github.com/gabion-storage/gabion/internal/daemon"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/testkit"
	nbd "github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/server/storagenode"
)

// runningServer is a server inside the test process.
type runningServer struct {
	*storagenode.Server
	log  logBuffer
	end  context.CancelFunc
	done chan error
}

// logBuffer is a log that many goroutines write and the test reads.
type logBuffer struct {
	mu  sync.Mutex
	buf bytes.Buffer
}

func (b *logBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.buf.Write(p)
}

func (b *logBuffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.buf.String()
}

// newServerDir returns a directory with a disk subdirectory, and free ports for one server.
func newServerDir(t *testing.T) (dir string, ports []int) {
	t.Helper()
	dir = t.TempDir()
	testkit.Check(t, os.Mkdir(filepath.Join(dir, "disk"), 0o700))
	ports, err := daemon.FreePorts(len(demo.PortNames))
	testkit.Check(t, err)
	return dir, ports
}

// start runs a server in dir until stop; it is ready when start returns.
func start(t *testing.T, dir string, ports []int, change ...func(*storagenode.Config)) *runningServer {
	t.Helper()
	c := storagenode.Config{
		Data: filepath.Join(dir, "data"), Disks: []string{filepath.Join(dir, "disk")}, Listen: "127.0.0.1",
		Ports:     storagenode.Ports{Metadata: ports[0], Raft: ports[1], Replica: ports[2], NBD: ports[3], HTTP: ports[4]},
		NBDSocket: filepath.Join(dir, "nbd.sock"), Bootstrap: true, Insecure: true, ExtentSize: 1 << 20, DefaultReplicas: 1,
		AcceptedRisks:  []string{"volatile", "barriers"}, // of the temporary directory
		FaultInjection: true, Options: process.Options{Node: "n1", Rack: "r1", LogLevel: "debug", LogFormat: "json", Grace: 5 * time.Second},
	}
	for _, f := range change {
		f(&c)
	}
	testkit.Check(t, c.Complete())
	r := &runningServer{done: make(chan error, 1)}
	var err error
	if r.Server, err = storagenode.New(c, &r.log); err != nil {
		t.Fatal(err)
	}
	ctx, end := context.WithCancel(t.Context())
	r.end = end
	r.WaitFor("it was not started")
	go func() { r.done <- r.Run(ctx) }()
	for r.Readiness() != nil {
		select {
		case err := <-r.done:
			t.Fatalf("the server ended: %v\n%s", err, r.log.String())
		case <-time.After(time.Millisecond):
		}
	}
	return r
}

func (r *runningServer) stop(t *testing.T) {
	t.Helper()
	r.end()
	select {
	case err := <-r.done:
		if err != nil {
			t.Errorf("the server's end: %v", err)
		}
	case <-time.After(20 * time.Second):
		t.Fatalf("the server does not end\n%s", r.log.String())
	}
}

func (r *runningServer) url(path string) string {
	return fmt.Sprintf("http://127.0.0.1:%d%s", r.Ports.HTTP, path)
}

func (r *runningServer) get(t *testing.T, path string) (int, string) {
	t.Helper()
	answer, err := http.Get(r.url(path))
	testkit.Check(t, err)
	defer answer.Body.Close()
	b, err := io.ReadAll(answer.Body)
	testkit.Check(t, err)
	return answer.StatusCode, string(b)
}

// gabion runs a command line that must succeed and returns what it printed.
func (r *runningServer) gabion(t *testing.T, args ...string) string {
	t.Helper()
	var out, errs bytes.Buffer
	if code := run(t.Context(), &app.App{Out: &out, Err: &errs}, append([]string{"--server", fmt.Sprintf("127.0.0.1:%d", r.Ports.Metadata)}, args...)); code != 0 {
		t.Fatalf("gabion %s: exit %d, %s", strings.Join(args, " "), code, errs.String())
	}
	return out.String()
}

// connect opens the first URI that attach prints.
func (r *runningServer) connect(t *testing.T, attached string) *nbd.Client {
	t.Helper()
	uri, _, _ := strings.Cut(attached, "\n")
	target, err := nbd.ParseURI(uri)
	testkit.Check(t, err)
	c, err := nbd.Dial(t.Context(), target, nbd.Config{})
	if err != nil {
		t.Fatalf("%v\n%s", err, r.log.String())
	}
	return c
}

// A server starts, serves, shuts down and restarts without losing data or leaking goroutines.
func TestServer(t *testing.T) {
	defer goleak.VerifyNone(t, goleak.IgnoreCurrent())
	defer http.DefaultClient.CloseIdleConnections()
	dir, ports := newServerDir(t)

	r := start(t, dir, ports)
	r.gabion(t, "volume", "create", "v", "--size", "64MiB", "--durability", "flush")
	uri := r.gabion(t, "attach", "v", "--node", "here")
	c := r.connect(t, uri)
	data := bytes.Repeat([]byte{7}, 4096)
	if _, err := c.WriteAt(data, 8192); err != nil {
		t.Fatal(err)
	}
	r.gabion(t, "volume", "resize", "v", "--size", "128MiB")
	checkHTTP(t, r)
	started := r.log.String()
	if _, err := c.WriteAt(data, 1<<20); err != nil {
		t.Fatal(err)
	}
	r.stop(t) // with a connected client and unflushed data
	if _, err := c.WriteAt(data, 0); err == nil {
		t.Error("a stopped server took a write")
	}
	c.Abort()

	r = start(t, dir, ports)
	c = r.connect(t, uri)
	if c.Export().Size != 128<<20 {
		t.Errorf("size %d after the restart", c.Export().Size)
	}
	got := make([]byte, 4096)
	for _, off := range []int64{8192, 1 << 20} {
		if _, err := c.ReadAt(got, off); err != nil || !bytes.Equal(got, data) {
			t.Errorf("what was written at %d is gone: %v", off, err)
		}
	}
	if err := c.Close(); err != nil {
		t.Error(err)
	}
	r.gabion(t, "detach", "v", "--node", "here")
	r.gabion(t, "volume", "delete", "v")
	for line := range strings.FieldsSeq(uri) { // B166, at the highest log level
		path, _, _ := strings.Cut(line, "?")
		if strings.Contains(r.log.String()+started, filepath.Base(path)) {
			t.Error("a token is in the log")
		}
	}
	r.stop(t)
}

func checkHTTP(t *testing.T, r *runningServer) {
	t.Helper()
	for _, path := range []string{"/healthz", "/readyz", "/debug/pprof/goroutine?debug=1"} {
		if code, body := r.get(t, path); code != http.StatusOK {
			t.Errorf("%s: %d %s", path, code, body)
		}
	}
	_, metrics := r.get(t, "/metrics")
	for _, m := range []string{
		`gabion_volume_bytes_total{op="write",volume_id=`, `gabion_volume_request_seconds_count{op="write",volume_id=`,
		`gabion_volume_in_flight{volume_id=`, `gabion_volume_size_bytes{volume_id=`, `gabion_volume_info{volume="v",volume_id=`,
		`gabion_volume_requests{state="space",volume_id=`, `gabion_disk_available_bytes{disk_id=`, `gabion_disk_online{disk_id=`, `gabion_disk_trims_written_total{disk_id=`,
		`gabion_disk_corrupt_blocks_total{disk_id=`, "gabion_raft_leader 1", "gabion_raft_applied_index ", "gabion_nbd_connections 1", "gabion_build_info{", "go_goroutines ", "process_resident_memory_bytes ",
	} {
		if !strings.Contains(metrics, m) {
			t.Errorf("no metric %s", m)
		}
	}
}
