package cluster_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// A volume moves round between three servers while fio writes and verifies over
// two connections, 32 requests deep on each, always through the same server: it
// sees pauses, and neither an error nor a broken connection.
func TestVolumeMovesUnderLoad(t *testing.T) {
	testkit.Need(t, "fio")
	r := startWithVolume(t, "64MiB", rig.Spec{})
	use(t, connect(t, r.Servers[0], r.uris))
	r.whole(t)
	cmd := exec.CommandContext(t.Context(), "fio", "--name=moves", "--ioengine=nbd", "--uri="+at(r.Servers[0], r.uris), "--aux-path="+t.TempDir(),
		"--numjobs=2", "--size=32m", "--offset_increment=32m", "--rw=randrw", "--bs=4k", "--iodepth=32", "--time_based", "--runtime=20", "--fsync=100",
		"--verify=crc32c", "--verify_fatal=1", "--verify_backlog=256", "--randrepeat=0", "--group_reporting", "--output-format=json")
	type result struct {
		out []byte
		err error
	}
	ended := make(chan result, 1)
	go func() {
		out, err := cmd.CombinedOutput()
		ended <- result{out, err}
	}()
	slowest := time.Duration(0)
	for i := range 20 {
		select {
		case e := <-ended:
			t.Fatalf("fio ended after %d moves: %v\n%s", i, e.err, e.out)
		case <-time.After(500 * time.Millisecond):
		}
		began := time.Now()
		cli(t, r.Servers[i%3], "volume", "move", "v", "--to", fmt.Sprint("n", 1+(i+1)%3))
		slowest = max(slowest, time.Since(began))
	}
	e := <-ended
	if e.err != nil {
		t.Fatalf("fio: %v\n%s", e.err, e.out)
	}
	pause, requests := longestRequest(t, e.out)
	t.Logf("20 moves, the slowest in %v; %d requests, the longest pause %v", slowest, requests, pause)
	if pause > 2*time.Second { // 0.5 s on an idle machine
		t.Errorf("a pause of %v", pause)
	}
	r.identical(t)
}

// A former primary dies after a handover. A client connected through another server is unaffected,
// although it has been idle since the handover.
func TestIdleClientsOutliveTheServerBefore(t *testing.T) {
	t.Parallel() // it mostly waits
	r := startWithVolume(t, "24MiB", rig.Spec{})
	use(t, connect(t, r.Servers[0], r.uris))
	r.whole(t)
	r.survivesAny(t)
	idle, got := connect(t, r.Servers[1], r.uris), make([]byte, 4096)
	idle.again = nil // it must not need to reconnect
	testkit.Check(t, idle.write(0, page(7)))
	cli(t, r.Servers[1], "volume", "move", "v", "--to", "n3")
	r.Servers[0].Kill()
	if err := idle.read(0, got); err != nil || !bytes.Equal(got, page(7)) {
		t.Errorf("it reads %x, %v", got[:4], err)
	}
}

// B146: one of the three servers dies at each step of a handover. The volume ends up with one
// primary, its client is unaffected, and it can be moved again. Any of the servers may be the Raft
// leader.
func TestB146HandOverBrokenOff(t *testing.T) {
	t.Parallel() // it mostly waits
	r := startWithVolume(t, "24MiB", rig.Spec{Flags: []string{"--fault-injection"}})
	c := r.Follow(t, r.uris)
	testkit.Check(t, c.Zero(0, 4096, true))
	for _, held := range []struct {
		step, point string
		old         bool // at the server that gives the volume up
	}{
		{"what runs is finished", "primary.write", true},
		{"all is synced", "disk.sync", true},
		{"the next one takes over", "primary.seal", false},
	} {
		for k, victim := range []string{"the old one", "the next one", "the third"} {
			t.Run(held.step+", "+victim+" dies", func(t *testing.T) {
				r.whole(t)
				leader := r.leader(t) // all are voters, so any one may fail
				old, next := r.primary(t)
				third := r.Servers[slices.IndexFunc(r.Servers, func(s *cluster.Server) bool { return s != old && s != next })]
				at, dies := next, []*cluster.Server{old, next, third}[k]
				if held.old {
					at = old
				}
				t.Logf("%s serves, %s is next, %s dies, %s leads", old.Node, next.Node, dies.Node, leader.Node)
				arm(t, at, fmt.Sprintf(`{"point":%q,"hold":true}`, held.point))
				stop := make(chan struct{})
				written := running(func() error { return writeUntil(stop, c) })
				if held.point == "primary.write" {
					testkit.Eventually(t, timeout, "a write is held", func() bool { return hits(t, at) > 0 })
				}
				moved := running(func() error {
					_, err := third.CLI(t.Context(), "volume", "move", "v", "--to", next.Node, "--timeout", "5s")
					return err
				})
				testkit.Eventually(t, timeout, "the step", func() bool { return hits(t, at) > 0 })
				dies.Kill()
				if at != dies {
					disarm(t, at)
				}
				testkit.Eventually(t, timeout, "the move ends, well or not", func() bool { _, over := moved(); return over })
				ready(t, dies)
				r.whole(t)
				close(stop)
				finish(t, "the load", written)
				old, next = r.primary(t)
				cli(t, old, "volume", "move", "v", "--to", next.Node)
				testkit.Check(t, c.Flush())
				r.whole(t)
				r.identical(t)
			})
		}
	}
}

// writeUntil writes a block again and again, and reads what it wrote.
func writeUntil(stop <-chan struct{}, c *client.Client) error {
	got := make([]byte, 4096)
	for n := byte(1); ; n++ {
		select {
		case <-stop:
			return nil
		case <-time.After(time.Millisecond): // without a pause the test is CPU-bound
		}
		if _, err := c.WriteAt(page(n), 0); err != nil {
			return err
		}
		if _, err := c.ReadAt(got, 0); err != nil || !bytes.Equal(got, page(n)) {
			return fmt.Errorf("read %x after write %d: %w", got[:4], n, err)
		}
	}
}

// longestRequest reads fio's report.
func longestRequest(t *testing.T, out []byte) (pause time.Duration, requests int64) {
	t.Helper()
	type direction struct {
		Total   int64 `json:"total_ios"`
		Latency struct {
			Max int64 `json:"max"`
		} `json:"clat_ns"`
	}
	var report struct {
		Jobs []struct{ Read, Write direction }
	}
	if err := json.Unmarshal(out[max(0, strings.Index(string(out), "{")):], &report); err != nil || len(report.Jobs) != 1 {
		t.Fatalf("fio's report: %v\n%s", err, out)
	}
	j := report.Jobs[0]
	return time.Duration(max(j.Read.Latency.Max, j.Write.Latency.Max)), j.Read.Total + j.Write.Total
}
