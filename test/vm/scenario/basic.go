package scenario

import (
	"strings"
	"time"

	"github.com/gabion-storage/gabion/test/vm/lab"
)

func basic() []lab.Scenario {
	return []lab.Scenario{
		{Name: "module", Run: module},
		{Name: "serve", Run: serve},
		{Name: "go-nbd", Run: goNBD, Once: true},
		{Name: "commits", Run: commits, Timeout: 10 * time.Minute},
	}
}

// module loads nbd as the host requirements say, and finds no device until one is asked for.
func module(t *lab.T) {
	t.LoadDriver()
	if got := strings.TrimSpace(t.Sh("cat", "/sys/module/nbd/parameters/nbds_max", "/sys/module/nbd/parameters/max_part")); got != "0\n0" {
		t.Fatalf("nbds_max and max_part are %q", got)
	}
	if _, err := t.Try("sh", "-c", "ls -d /sys/block/nbd*"); err == nil {
		t.Fatalf("the module made devices by itself")
	}
}

// serve copies into a volume over the wire between two namespaces and reads it back, before and
// after a kill.
func serve(t *lab.T) {
	s := t.Server()
	s.Volume("v", "16MiB")
	uri := s.Attach("v", "n1")
	if size := strings.TrimSpace(t.Sh("nbdinfo", "--size", uri)); size != "16777216" {
		t.Fatalf("nbdinfo says %s bytes", size)
	}
	t.Sh("dd", "if=/dev/urandom", "of=/tmp/source", "bs=1M", "count=16")
	t.Sh("nbdcopy", "--flush", "/tmp/source", uri)
	s.Restart(lab.AddrB)
	t.Sh("nbdcopy", strings.Replace(uri, lab.AddrA, lab.AddrB, 1), "/tmp/copy")
	t.Sh("cmp", "/tmp/source", "/tmp/copy")
	t.Figure("the disk holds %d MiB", s.Used()>>20)
	t.Sh("rm", "/tmp/source", "/tmp/copy")
}

// goNBD runs the test of go-nbd's client. It uses the driver's ioctl interface, which needs an
// existing device.
func goNBD(t *lab.T) {
	t.Sh("modprobe", "-r", "nbd")
	t.Sh("modprobe", "nbd", "nbds_max=1", "max_part=0")
	out := t.Sh("env", "GABION_BINARY="+lab.Gabion, "GABION_TEST_DEVICE=/dev/nbd0", "TMPDIR="+t.Dir,
		"/gabion/bin/interop", "-test.run=^TestGoNBDKernelDevice$", "-test.v")
	if !strings.Contains(out, "--- PASS: TestGoNBDKernelDevice") {
		t.Errorf("%s", out)
	}
	t.Sh("modprobe", "-r", "nbd")
	t.LoadDriver()
}

// commits runs the power cuts of package vfs on the guest's kernel. Its NBD driver adds a device with
// FUA, which the host may lack.
func commits(t *lab.T) {
	t.Sh("modprobe", "-r", "nbd")
	t.Sh("modprobe", "nbd", "nbds_max=1", "max_part=0")
	t.Sh("modprobe", "-a", "loop", "fuse", "btrfs", "overlay")
	out := t.Sh("env", "CI=true", "GABION_TEST_DEVICE=/dev/nbd0", "/gabion/bin/vfs", "-test.run=^TestPowerCut", "-test.v")
	if !strings.Contains(out, "--- PASS: TestPowerCutKeepsCommits/xfs/fua") {
		t.Errorf("%s", out)
	}
	t.Sh("modprobe", "-r", "nbd")
	t.LoadDriver()
}
