package cluster_test

import (
	"bufio"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// With --fault-injection, the primary and its replicas use asynchronous disk I/O, except while a
// rule applies to the volume.
func TestFaultInjectionKeepsAsynchronousIO(t *testing.T) {
	t.Parallel()
	testkit.Need(t, "strace")
	c := rig.Start(t, rig.Spec{Servers: 2, Disks: rig.XFS(1 << 30), Flags: []string{"--fault-injection"}})
	u := volume(t, c.Servers[0], "v", "1MiB", "--replicas", "2")
	w := rig.StartWriter(t, c.Follow(t, u), rig.Load{Depth: 16})
	write := func() { w.Await(t, 1000) }
	write()
	for _, s := range c.Servers {
		submits := func() bool { return countCalls(t, s, "io_submit", write) > 0 }
		rule := `{"point":%q,"match":%q}`
		for _, point := range faultpoint.Server {
			arm(t, s, fmt.Sprintf(rule, point, "another volume"))
		}
		testkit.Eventually(t, timeout, s.Node+" calls io_submit with rules for another volume", submits)
		arm(t, s, fmt.Sprintf(rule, faultpoint.DiskWrite, u.VolumeID()))
		write()
		testkit.Eventually(t, timeout, s.Node+" sends writes through the fault point", func() bool { return hits(t, s) >= 1000 })
		disarm(t, s)
		testkit.Eventually(t, timeout, s.Node+" calls io_submit without rules", submits)
	}
	w.Stop(t)
}

// countCalls returns how often a server makes a system call while work runs.
func countCalls(t *testing.T, s *cluster.Server, call string, work func()) int {
	t.Helper()
	calls := strings.Count(traceCalls(t, s, call, work), call+"(")
	t.Logf("%s called %s %d times", s.Node, call, calls)
	return calls
}

// traceCalls returns strace's record of one system call of a server while work runs.
func traceCalls(t *testing.T, s *cluster.Server, call string, work func()) string {
	t.Helper()
	trace := filepath.Join(t.TempDir(), "trace")
	strace := exec.CommandContext(t.Context(), "strace", "-f", "-e", "trace="+call, "-o", trace, "-p", fmt.Sprint(s.PID()))
	messages := testkit.Must(strace.StderrPipe())
	testkit.Check(t, strace.Start())
	if line, _ := bufio.NewReader(messages).ReadString('\n'); !strings.Contains(line, "attached") {
		t.Fatalf("strace: %s", line)
	}
	work()
	testkit.Check(t, strace.Process.Signal(os.Interrupt))
	_ = strace.Wait() // it ends with the signal
	return string(testkit.Must(os.ReadFile(trace)))
}
