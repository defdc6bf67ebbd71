package cluster_test

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"io"
	"os/exec"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// fio and qemu-io write and verify through a server without disks, while one primary after the
// other is killed. Neither program reconnects after an error.
func TestFioAndQemuOutliveKilledPrimaries(t *testing.T) {
	t.Parallel() // it mostly waits
	testkit.Need(t, "fio", "qemu-io")
	r := startWithVolume(t, "32MiB", rig.Spec{})
	r.leader(t)
	relay := r.AddUnlisted(t, cluster.Options{Disks: []string{}})
	uri, dir := at(relay, r.uris), t.TempDir()
	var stop atomic.Bool
	var passes [2]atomic.Int64
	var clients sync.WaitGroup
	t.Cleanup(clients.Wait) // after a failure, the end of the test's context kills the programs
	for i, pass := range []func(int64) error{func(n int64) error { return fioPass(t, uri, dir, n) }, qemuPasses(t, "-f", "raw", uri)} {
		clients.Go(func() {
			for ; !stop.Load(); passes[i].Add(1) {
				if err := pass(passes[i].Load()); err != nil {
					t.Error(err)
					return
				}
			}
		})
	}
	kills := scaled(2, 20)
	for kill := 0; kill < kills && !t.Failed(); kill++ {
		r.whole(t)
		r.leader(t)
		primary, _ := r.primary(t)
		fio, qemu := passes[0].Load(), passes[1].Load()
		testkit.Eventually(t, 2*time.Minute, "both have verified a pass", func() bool {
			return t.Failed() || passes[0].Load() > fio && passes[1].Load() > qemu
		})
		// qemu-io has one request in flight at most, so the others are from fio's next pass.
		testkit.Eventually(t, time.Minute, "fio is writing", func() bool { return t.Failed() || metric(t, relay, "gabion_volume_in_flight") > 1 })
		qemu = passes[1].Load()
		primary.Kill()
		testkit.Eventually(t, time.Minute, "another primary serves", func() bool { return t.Failed() || passes[1].Load() > qemu+1 })
		ready(t, primary)
	}
	stop.Store(true)
	clients.Wait()
	t.Logf("%d kills, %d failovers; %d passes of fio, %d of qemu-io", kills, failovers(relay), passes[0].Load(), passes[1].Load())
	if failovers(relay) <= kills {
		t.Error("the kills did not hit both clients")
	}
	r.whole(t)
	r.identical(t)
}

// fioPass overwrites the first half of the volume with data of this pass, and verifies it.
func fioPass(t *testing.T, uri, dir string, pass int64) error {
	out, err := exec.CommandContext(t.Context(), "fio", "--aux-path="+dir, "--name=verify", "--ioengine=nbd", "--uri="+uri,
		"--size=16m", "--bs=4k", "--rw=randwrite", "--iodepth=16", "--fsync=256", "--thread",
		"--verify=pattern", fmt.Sprintf("--verify_pattern=0x%08x%%o", pass+1), "--verify_fatal=1", "--do_verify=1").CombinedOutput()
	if err != nil || !bytes.Contains(out, []byte("err= 0")) {
		return fmt.Errorf("fio, pass %d: %v\n%s", pass, err, out)
	}
	return nil
}

// qemuPasses starts one qemu-io for the whole test. Each pass verifies and overwrites one of the
// blocks in the second half of the volume.
func qemuPasses(t *testing.T, image ...string) func(pass int64) error {
	cmd := exec.CommandContext(t.Context(), "qemu-io", image...)
	in, inErr := cmd.StdinPipe()
	out, outErr := cmd.StdoutPipe()
	cmd.Stderr = cmd.Stdout
	testkit.Check(t, errors.Join(inErr, outErr, cmd.Start()))
	t.Cleanup(func() { _ = cmd.Wait() })
	lines := bufio.NewScanner(out)
	do := func(verb string, pattern, off int64) error {
		fmt.Fprintf(in, "%s -P %d %d 64k\n", verb, pattern%256, off)
		for lines.Scan() {
			switch line := lines.Text(); {
			case strings.Contains(line, "failed"):
				return fmt.Errorf("qemu-io, %s at %d: %s", verb, off, line)
			case strings.Contains(line, "ops/sec"):
				return nil
			}
		}
		return fmt.Errorf("qemu-io: %w", io.ErrUnexpectedEOF)
	}
	return func(pass int64) error {
		const blocks = 16
		off, round := 16*mib+pass%blocks*64<<10, pass/blocks
		return errors.Join(do("read", round, off), do("write", round+1, off))
	}
}
