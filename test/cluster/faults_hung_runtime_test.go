package cluster_test

import (
	"bytes"
	"context"
	"errors"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
	"github.com/gabion-storage/gabion/test/cluster"
)

// A device hangs with a full queue, where even a read with RWF_NOWAIT blocks. A volume on the
// server's other disk and /metrics still answer within 2 s.
func TestHungDeviceLeavesTheServerRunning(t *testing.T) {
	needRoot(t)
	for _, mode := range []string{"buffered", "direct"} {
		t.Run(mode, func(t *testing.T) {
			disk, err := loopdisk.New(filepath.Join(tempDir(t), "disk"), 1<<30)
			testkit.Check(t, err)
			t.Cleanup(func() { testkit.Check(t, disk.Close()) })
			// GOGC=1 makes the runtime stop the world often, which waits for raw system calls.
			s := layout(t, cluster.Options{Disks: []string{disk.Point}, Flags: []string{"--io-mode", mode}, Env: []string{"GOGC=1"}})
			t.Cleanup(func() { testkit.Check(t, disk.Resume()) })
			ready(t, s)
			const places, apart = 64, 8 << 20 // each has its own page of checksums
			page := bytes.Repeat([]byte{7}, 4096)
			uris := volume(t, s, "hung", "1GiB", "--replicas", "1")
			r := connect(t, s, uris)
			for i := range int64(places) {
				testkit.Check(t, r.write(i*apart, page))
			}
			testkit.Check(t, errors.Join(r.flush(), s.Stop()))
			testkit.Check(t, errors.Join(disk.Snapshot("same"), disk.Revert("same"))) // empties the page cache
			s.Disks = append(s.Disks, filepath.Join(s.Dir, "other"))
			testkit.Check(t, os.Mkdir(s.Disks[1], 0o700))
			ready(t, s)
			r = connect(t, s, uris)
			testkit.Check(t, r.read(0, make([]byte, 4096)))
			cli(t, s, "disk", "set", "n1:"+s.Disks[1], "--type", "other")
			other := connect(t, s, volume(t, s, "other", "64MiB", "--replicas", "1", "--type", "other"))
			testkit.Check(t, other.writeFUA(0, page))

			fillQueue(t, disk)
			for i := range int64(places) {
				_, err := r.send(cmdRead, 0, (places-1-i)*apart, 4096, nil)
				testkit.Check(t, err)
			}
			for range 20 {
				testkit.Check(t, other.SetDeadline(time.Now().Add(2*time.Second)))
				testkit.Check(t, other.once(cmdWrite, 0, 0, len(page), page, nil))
				ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
				_, _, err := s.Get(ctx, "/metrics")
				cancel()
				testkit.Check(t, err)
			}

			testkit.Check(t, errors.Join(disk.Resume(), r.SetDeadline(time.Now().Add(time.Minute))))
			got := make([]byte, 4096)
			if err := connect(t, s, uris).read((places-1)*apart, got); err != nil || !bytes.Equal(got, page) {
				t.Errorf("after the hang the block has %d: %v", got[0], err)
			}
		})
	}
}

// fillQueue hangs a device, and returns when every request of its queue is taken.
func fillQueue(t *testing.T, disk *loopdisk.Disk) {
	t.Helper()
	device := filepath.Base(strings.TrimSpace(system(t, "findmnt", "-no", "SOURCE", disk.Point)))
	number := func(file string, field int) int {
		text, err := os.ReadFile(filepath.Join("/sys/block", device, file))
		testkit.Check(t, err)
		n, err := strconv.Atoi(strings.Fields(string(text))[field])
		testkit.Check(t, err)
		return n
	}
	depth := number("queue/nr_requests", 0)
	f, err := os.OpenFile(filepath.Join(disk.Point, "filler"), os.O_CREATE|os.O_RDWR|syscall.O_DIRECT, 0o600)
	testkit.Check(t, err)
	zeros, err := syscall.Mmap(-1, 0, 4*depth*4096, syscall.PROT_READ, syscall.MAP_ANON|syscall.MAP_PRIVATE) // aligned
	testkit.Check(t, err)
	_, err = f.Write(zeros)
	testkit.Check(t, errors.Join(err, f.Sync(), disk.Hang()))
	var writes errgroup.Group
	for i := range int64(2 * depth) {
		writes.Go(func() error {
			_, err := f.WriteAt(zeros[:4096], 2*i*4096) // apart, so that no requests merge
			return err
		})
	}
	t.Cleanup(func() { testkit.Check(t, errors.Join(disk.Resume(), writes.Wait(), f.Close(), syscall.Munmap(zeros))) })
	testkit.Eventually(t, 20*time.Second, "the device's queue is full", func() bool { return number("inflight", 0)+number("inflight", 1) >= depth })
}
