package cluster_test

import (
	"context"
	"encoding/json"
	"errors"
	"io/fs"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// gabionPath is the gabion under test.
var gabionPath string

// soak asks for the versions of the tests that take hours or thousands of rounds.
var soak = os.Getenv("GABION_SOAK") != ""

func TestMain(m *testing.M) {
	os.Exit(rig.Main(func() int {
		gabionPath = os.Getenv("GABION_BINARY")
		return m.Run()
	}))
}

// scaled is how many rounds a test does: few by default, many in `make soak`.
func scaled(few, many int) int {
	if soak {
		return many
	}
	return few
}

// seeded returns a random source; GABION_SEED repeats a run.
func seeded(t *testing.T) *rand.Rand {
	t.Helper()
	seed := rand.Uint64()
	if s := os.Getenv("GABION_SEED"); s != "" {
		var err error
		if seed, err = strconv.ParseUint(s, 10, 64); err != nil {
			t.Fatalf("GABION_SEED: %v", err)
		}
	}
	t.Logf("to repeat: GABION_SEED=%d go test ./test/cluster -run '^%s$'", seed, t.Name())
	return rand.New(rand.NewPCG(seed, 0))
}

// tempDir is short: the path of a UNIX socket has at most 107 bytes.
func tempDir(t *testing.T) string {
	t.Helper()
	dir, err := os.MkdirTemp("", "gabion-")
	testkit.Check(t, err)
	t.Cleanup(func() {
		if err := os.RemoveAll(dir); err != nil {
			t.Error(err)
		}
	})
	return dir
}

// layout configures a server outside the test's cluster, without starting it.
func layout(t *testing.T, o cluster.Options) *cluster.Server {
	t.Helper()
	return rig.New(rig.Spec{}).Prepare(t, o)
}

// start runs a cluster of one server.
func start(t *testing.T, flags ...string) *cluster.Server {
	t.Helper()
	return rig.New(rig.Spec{Flags: flags}).Add(t)
}

// inBothIOModes runs a test with direct I/O, which is the chart's default, and with buffered I/O,
// which is the flag's.
func inBothIOModes(t *testing.T, test func(*testing.T, rig.Spec)) {
	t.Run("direct", func(t *testing.T) { test(t, rig.Spec{}) })
	t.Run("buffered", func(t *testing.T) { test(t, rig.Spec{Buffered: true}) })
}

// buffered returns the overrides of a server that uses buffered I/O.
func buffered() cluster.Options { return cluster.Options{Flags: []string{"--io-mode", "buffered"}} }

// ready starts a new or stopped server and returns how long it took to be ready.
func ready(t *testing.T, s *cluster.Server) time.Duration {
	t.Helper()
	began := time.Now()
	testkit.Check(t, s.Start(t.Context()))
	return time.Since(began)
}

// refused runs a server that must not start, and returns its output.
func refused(t *testing.T, s *cluster.Server) string {
	t.Helper()
	before := len(s.Log())
	testkit.Check(t, s.Launch())
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
	defer cancel()
	code, err := s.Wait(ctx)
	testkit.Check(t, err)
	if said := s.Log()[before:]; code == 1 || code == 2 {
		return said
	}
	t.Fatalf("the server ended with %d, want a refusal: %s", code, s.Log()[before:])
	return ""
}

// step is a subtest that starts from the state that the previous step left.
type step struct {
	name string
	do   func(*testing.T)
}

// inOrder runs steps until one fails.
func inOrder(t *testing.T, steps []step) {
	t.Helper()
	for _, s := range steps {
		if !t.Run(s.name, s.do) {
			return
		}
	}
}

func cli(t *testing.T, s *cluster.Server, args ...string) string {
	t.Helper()
	out, err := s.CLI(t.Context(), args...)
	testkit.Check(t, err)
	return out
}

// cliRefuses runs a command that must fail with one of the codes and returns its output.
func cliRefuses(t *testing.T, s *cluster.Server, code int, args ...string) string {
	t.Helper()
	out, err := s.CLI(t.Context(), args...)
	if got := cluster.ExitCode(err); got != code {
		t.Fatalf("gabion %s: exit code %d, want %d: %v %s", strings.Join(args, " "), got, code, err, out)
	}
	return err.Error()
}

// mentions checks that a refusal names the thing and the remedy.
func mentions(t *testing.T, said string, words ...string) {
	t.Helper()
	for _, w := range words {
		if !strings.Contains(said, w) {
			t.Errorf("it does not mention %q: %s", w, said)
		}
	}
}

func volume(t *testing.T, s *cluster.Server, name, size string, flags ...string) cluster.URIs {
	t.Helper()
	u, err := s.Volume(t.Context(), name, size, flags...)
	testkit.Check(t, err)
	return u
}

// shown holds the fields of `volume show -o json` that tests use.
type shown struct {
	ID         string `json:"id"`
	Size       int64  `json:"size"`
	CacheEpoch uint64 `json:"cache_epoch"`
	Primary    struct {
		Generation uint64 `json:"generation"`
	} `json:"primary"`
	Attachments []struct {
		Node string `json:"node"`
	} `json:"attachments"`
}

func show(t *testing.T, s *cluster.Server, name string) (v shown) {
	t.Helper()
	testkit.Check(t, json.Unmarshal([]byte(cli(t, s, "volume", "show", name, "-o", "json")), &v))
	return v
}

// metric is the sum of a metric's series that have the labels, each written as `name="value"`.
func metric(t *testing.T, s *cluster.Server, name string, labels ...string) (sum float64) {
	t.Helper()
	status, text, err := s.Get(t.Context(), "/metrics")
	if err != nil || status != 200 {
		t.Fatalf("/metrics: %d %v", status, err)
	}
	for line := range strings.Lines(text) {
		series, value, ok := strings.Cut(strings.TrimSpace(line), " ")
		family, rest, _ := strings.Cut(series, "{")
		other := slices.ContainsFunc(labels, func(l string) bool { return !strings.Contains(rest, l) })
		if ok && family == name && !other {
			v, err := strconv.ParseFloat(value, 64)
			if err != nil {
				t.Fatalf("/metrics: %s: %v", line, err)
			}
			sum += v
		}
	}
	return sum
}

// api returns a client of a server's metadata service, for cases where the CLI would need too many
// processes.
func api(t *testing.T, s *cluster.Server) metapb.MetadataClient {
	t.Helper()
	if s.TLS {
		c, err := client.Dial([]string{s.MetadataAddress()}, client.WithTLS(s.Credentials()),
			client.OnBehalfOf(&metapb.Identity{Role: metapb.Identity_ADMIN, Name: "test"}))
		testkit.Check(t, err)
		t.Cleanup(func() { _ = c.Close() })
		return c
	}
	c, err := grpc.NewClient(s.MetadataAddress(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	testkit.Check(t, err)
	t.Cleanup(func() { _ = c.Close() })
	return metapb.NewMetadataClient(c)
}

// used is how many bytes the files below dir occupy.
func used(t *testing.T, dir string) (n int64) {
	t.Helper()
	err := filepath.WalkDir(dir, func(path string, _ fs.DirEntry, err error) error {
		if err != nil {
			if errors.Is(err, fs.ErrNotExist) {
				return nil // deleted meanwhile
			}
			return err
		}
		var st syscall.Stat_t
		if err := syscall.Lstat(path, &st); err == nil {
			n += st.Blocks * 512
		}
		return nil
	})
	testkit.Check(t, err)
	return n
}

// remount mounts a disk again, as an operator would after a transient controller fault.
func remount(t *testing.T, point string, options ...string) {
	t.Helper()
	testkit.Check(t, loopdisk.Remount(point+".img", point, options...))
}

func needRoot(t *testing.T) {
	t.Helper()
	if os.Geteuid() != 0 {
		testkit.Unavailable(t, "only root can mount")
	}
}

func system(t *testing.T, program string, args ...string) string {
	t.Helper()
	out, err := exec.CommandContext(t.Context(), program, args...).CombinedOutput()
	if err != nil {
		t.Fatalf("%s %s: %v: %s", program, strings.Join(args, " "), err, out)
	}
	return string(out)
}
