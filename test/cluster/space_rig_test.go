package cluster_test

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// site is a cluster with the checks of the space tests.
type site struct{ *rig.Cluster }

// siteSpec describes n servers in three racks, each with XFS disks of the given sizes. An extent
// group has 64 MiB.
func siteSpec(n int, diskSizes ...int64) rig.Spec {
	return rig.Spec{Servers: n, Racks: "r1 r2 r3", Disks: rig.XFS(diskSizes...), BootstrapFlags: []string{"--extent-size", "4MiB"}}
}

// awaitHealthy waits until the status reports no problem.
func (c *site) awaitHealthy(t *testing.T) time.Duration {
	t.Helper()
	var status string
	defer func() {
		if t.Failed() {
			t.Log(status)
		}
	}()
	return testkit.Eventually(t, time.Minute, "all is well", func() bool {
		status = cli(t, c.Servers[0], "status")
		return strings.Contains(status, "All is well")
	})
}

// fileSystemUsed returns the bytes in use on a disk's file system. Shared blocks count once.
func fileSystemUsed(t *testing.T, disk string) int64 {
	t.Helper()
	var st syscall.Statfs_t
	testkit.Check(t, syscall.Statfs(disk, &st))
	return int64(st.Blocks-st.Bfree) * st.Bsize
}

// noise returns n pseudo-random bytes that depend only on the seed and the offset.
func noise(seed uint64, off int64, n int) []byte {
	var key [32]byte
	copy(key[:], fmt.Sprintf("%016x%016x", seed, off))
	p := make([]byte, n)
	_, _ = rand.NewChaCha8(key).Read(p) // never fails
	return p
}

// writeNoise fills [from, to) with noise, one MiB at a time, and flushes.
func writeNoise(t *testing.T, r *raw, seed uint64, from, to int64) {
	t.Helper()
	for off := from; off < to; off += mib {
		if err := r.write(off, noise(seed, off, mib)); err != nil {
			t.Fatalf("writing at %d MiB: %v", off/mib, err)
		}
	}
	testkit.Check(t, r.flush())
}

// verifyNoise checks what writeNoise wrote.
func verifyNoise(t *testing.T, r *raw, seed uint64, from, to int64) {
	t.Helper()
	got := make([]byte, mib)
	for off := from; off < to; off += mib {
		if err := r.read(off, got); err != nil || !bytes.Equal(got, noise(seed, off, mib)) {
			t.Fatalf("wrong data at %d MiB: %v", off/mib, err)
		}
	}
}
