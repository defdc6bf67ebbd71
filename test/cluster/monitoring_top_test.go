package cluster_test

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

const (
	topWait = time.Minute
	// topPace is the least time between two requests of a client. It puts a ceiling on true rates.
	topPace      = 10 * time.Millisecond
	topReadSize  = 4 << 10
	topWriteSize = 256 << 10
	topWriter    = "<b>logs and more</b>"
)

// topFrame is one line of `gabion top -o json`.
type topFrame struct {
	Total   topRow
	Volumes []topRow
	Silent  []string `json:"silent_nodes"`
}

type topRow struct {
	Name, Primary          string
	Reads, Writes, Flushes struct {
		IOPS    float64
		Bytes   float64 `json:"bytes_per_second"`
		Latency float64 `json:"latency_seconds"`
	}
}

func (f topFrame) row(name string) (r topRow) {
	if i := slices.IndexFunc(f.Volumes, func(r topRow) bool { return r.Name == name }); i >= 0 {
		r = f.Volumes[i]
	}
	return r
}

// topCluster has a volume db that is read through a relay, one that is written, and an idle one.
// One `gabion top -o json` runs throughout.
type topCluster struct {
	racks
	output   string // the file that it writes to
	stopLoad func()
}

func TestMonitoringTop(t *testing.T) {
	t.Parallel()
	c := &topCluster{output: filepath.Join(tempDir(t), "top.json")}
	c.Cluster = rig.Start(t, rig.Spec{})
	c.load(t)
	out, err := os.Create(c.output)
	testkit.Check(t, err)
	defer out.Close()
	interrupt := c.startTop(t, out, "-o", "json")
	inOrder(t, []step{
		{"rates, latencies and primaries", c.rates},
		{"order, limit and plain tables", c.flags},
		{"a terminal is redrawn and restored", c.terminal},
		{"a handover", c.handover},
		{"idle volumes disappear", c.idle},
		{"a frozen server is named", c.frozen},
		{"the leader dies", c.leaderDies},
	})
	interrupt()
	for _, f := range c.frames(t) {
		// A period lasts at least a second, and may begin and end with a request.
		if iops := f.Total.Reads.IOPS; iops < 0 || iops > 1.1*float64(time.Second/topPace) {
			t.Errorf("%v reads per second, but the client pauses for %v after each", iops, topPace)
		}
	}
}

func (c *topCluster) load(t *testing.T) {
	n1, n2, n3 := c.Servers[0], c.Servers[1], c.Servers[2]
	volume(t, n1, "idle", "64MiB")
	reader := connect(t, n3, volume(t, n1, "db", "64MiB", "--replicas", "3", "--rack", n2.Rack))
	writer := connect(t, n1, volume(t, n1, topWriter, "64MiB", "--rack", n1.Rack))
	testkit.Check(t, reader.writeFUA(0, noise(1, 0, topReadSize)))
	cli(t, n1, "volume", "move", "db", "--to", n2.Node)
	ctx, cancel := context.WithCancel(t.Context())
	var clients sync.WaitGroup
	repeat := func(pause time.Duration, request func() error) {
		for ; ctx.Err() == nil; time.Sleep(pause) {
			if err := request(); err != nil {
				t.Error(err)
				return
			}
		}
	}
	small, large := make([]byte, topReadSize), noise(1, 0, topWriteSize)
	clients.Go(func() { repeat(topPace, func() error { return reader.read(0, small) }) })
	clients.Go(func() { repeat(20*topPace, func() error { return writer.write(0, large) }) })
	c.stopLoad = func() { cancel(); clients.Wait() }
	t.Cleanup(c.stopLoad)
}

// startTop starts an endless `gabion top`. After the interrupt, it must exit with 0.
func (c *topCluster) startTop(t *testing.T, out *os.File, flags ...string) (interrupt func()) {
	cmd := exec.CommandContext(t.Context(), gabionPath, append([]string{"top", "--interval", "200ms", "--server", strings.Join(c.Addresses(), ",")}, flags...)...)
	cmd.Env = append(os.Environ(), "TERM=xterm", "XDG_CONFIG_HOME="+tempDir(t))
	cmd.Stdout, cmd.Stderr = out, t.Output()
	testkit.Check(t, cmd.Start())
	wait := sync.OnceValue(cmd.Wait)
	t.Cleanup(func() { _ = wait() })
	return func() {
		testkit.Check(t, cmd.Process.Signal(os.Interrupt))
		testkit.Check(t, wait())
	}
}

func (c *topCluster) frames(t *testing.T) (frames []topFrame) {
	text, err := os.ReadFile(c.output)
	testkit.Check(t, err)
	for line := range strings.Lines(string(text)) {
		if strings.HasSuffix(line, "\n") {
			var f topFrame
			testkit.Check(t, json.Unmarshal([]byte(line), &f))
			frames = append(frames, f)
		}
	}
	return frames
}

// await returns the first frame from now on that satisfies ok.
func (c *topCluster) await(t *testing.T, what string, ok func(topFrame) bool) (found topFrame) {
	t.Helper()
	before := len(c.frames(t))
	testkit.Eventually(t, topWait, what, func() bool {
		return slices.ContainsFunc(c.frames(t)[before:], func(f topFrame) bool { found = f; return ok(f) })
	})
	return found
}

func (c *topCluster) rates(t *testing.T) {
	f := c.await(t, "all servers report, and both volumes are busy", func(f topFrame) bool {
		return len(f.Silent) == 0 && f.row("db").Reads.IOPS > 1 && f.row(topWriter).Writes.IOPS > 1
	})
	db, logs := f.row("db"), f.row(topWriter)
	// A sample can fall between the updates of two counters, and so be off by one request.
	near := func(bytes, iops, size float64) bool { return bytes >= (iops-1.01)*size && bytes <= (iops+1.01)*size }
	if !near(db.Reads.Bytes, db.Reads.IOPS, topReadSize) || !near(logs.Writes.Bytes, logs.Writes.IOPS, topWriteSize) {
		t.Errorf("the throughput does not match the requests: %+v", f)
	}
	if db.Primary != "n2" || db.Reads.Latency <= 0 || logs.Writes.Latency <= 0 || logs.Reads.IOPS != 0 || len(f.Volumes) != 2 || f.Total.Reads.IOPS != db.Reads.IOPS {
		t.Errorf("got %+v", f)
	}
}

func (c *topCluster) flags(t *testing.T) {
	for order, name := range map[string]string{"iops": "db", "throughput": `"` + topWriter + `"`} {
		var out string
		testkit.Eventually(t, topWait, name+" is first by "+order, func() bool {
			out = cli(t, c.Servers[1], "top", "--sort", order, "--limit", "1", "--count", "2", "--interval", "100ms")
			return strings.Count(out, "  "+name+"\n") == 2 && !strings.Contains(out, "Incomplete")
		})
		if strings.Count(out, "\n") != 9 || strings.Contains(out, "\x1b") {
			t.Errorf("want two plain tables of one volume, got\n%s", out)
		}
	}
}

func (c *topCluster) terminal(t *testing.T) {
	const columns, rows = 76, 6 // room for one of the two volumes
	screen, program := testkit.Terminal(t, columns, rows)
	interrupt := c.startTop(t, program)
	testkit.Check(t, program.Close())
	var seen strings.Builder
	for buf := make([]byte, 4096); strings.Count(seen.String(), "R-IOPS") < 3; {
		n, err := screen.Read(buf)
		testkit.Check(t, err)
		seen.Write(buf[:n])
	}
	interrupt()
	_, _ = io.Copy(&seen, screen) // ends with EIO, since the program's end is closed
	text := seen.String()
	if !strings.HasPrefix(text, "\x1b[?1049h") || !strings.HasSuffix(text, "\x1b[?7h\x1b[?1049l") {
		t.Errorf("it does not enter and leave the alternate screen: %q", text)
	}
	for _, frame := range strings.Split(text, "\x1b[H")[1:] {
		lines := strings.Split(strings.ReplaceAll(frame, "\x1b[K", ""), "\r\n")
		if len(lines) != rows || slices.ContainsFunc(lines, func(l string) bool { return len(l) > columns }) {
			t.Errorf("a frame does not fill %d rows of at most %d columns: %q", rows, columns, lines)
		}
	}
}

func (c *topCluster) handover(t *testing.T) {
	cli(t, c.Servers[0], "volume", "move", "db", "--to", "n3")
	first := c.await(t, "n3 is the primary", func(f topFrame) bool { return f.row("db").Primary == "n3" }).row("db")
	c.await(t, "db is measured again", func(f topFrame) bool { return f.row("db").Reads.IOPS > 0 && f.row("db").Reads != first.Reads })
}

func (c *topCluster) idle(t *testing.T) {
	c.stopLoad()
	c.await(t, "nothing is listed", func(f topFrame) bool { return len(f.Silent)+len(f.Volumes) == 0 && f.Total == topRow{} })
}

// leader returns the Raft leader and another server, once the cluster survives the loss of either.
func (c *topCluster) leader(t *testing.T) (leader, follower *cluster.Server) {
	c.AwaitVoters(t)
	status := statusOf(t, c.Servers[0])
	i := slices.IndexFunc(c.Servers, func(s *cluster.Server) bool { return s.Node == status.Leader })
	return c.Servers[i], c.Servers[(i+1)%3]
}

func (c *topCluster) awaitSilent(t *testing.T, nodes ...string) {
	t.Helper()
	c.await(t, fmt.Sprint("the silent nodes are ", nodes), func(f topFrame) bool { return slices.Equal(f.Silent, nodes) })
}

func (c *topCluster) frozen(t *testing.T) {
	_, follower := c.leader(t)
	testkit.Check(t, follower.Signal(syscall.SIGSTOP))
	c.awaitSilent(t, follower.Node)
	testkit.Check(t, follower.Signal(syscall.SIGCONT))
	c.awaitSilent(t)
}

func (c *topCluster) leaderDies(t *testing.T) {
	leader, _ := c.leader(t)
	leader.Kill()
	c.awaitSilent(t, leader.Node)
}
