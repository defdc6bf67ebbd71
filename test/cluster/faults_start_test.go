package cluster_test

import (
	"bytes"
	"errors"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
	"github.com/gabion-storage/gabion/test/cluster"
)

// A disk that opens slowly has not failed, so a cluster's only server must not exit.
func TestOnlyServerWaitsForItsDisk(t *testing.T) {
	t.Parallel()
	disk := hangingDisk(t)
	s := layout(t, cluster.Options{Disks: []string{disk.Point}})
	t.Cleanup(func() { testkit.Check(t, disk.Resume()) })
	data := noise(1, 0, 4096)
	var uris cluster.URIs

	inOrder(t, []step{
		{"first start", func(t *testing.T) {
			launchOnFrozenDisk(t, s, disk)
			testkit.Check(t, disk.Resume())
			testkit.Check(t, s.WaitReady(t.Context()))
			uris = volume(t, s, "v", "16MiB")
			testkit.Check(t, connect(t, s, uris).writeFUA(0, data))
			testkit.Check(t, s.Stop())
		}},
		{"stop while waiting", func(t *testing.T) {
			launchOnFrozenDisk(t, s, disk)
			testkit.Check(t, s.Signal(syscall.SIGTERM))
			testkit.Eventually(t, time.Minute, "the server closes its HTTP port", func() bool {
				_, _, err := s.Get(t.Context(), "/readyz")
				return err != nil
			})
			testkit.Check(t, disk.Resume()) // a process cannot exit during a blocked system call
			if code, err := s.Wait(t.Context()); err != nil || code != 0 {
				t.Fatalf("the exit code is %d, want 0: %v", code, err)
			}
		}},
		{"restart", func(t *testing.T) {
			launchOnFrozenDisk(t, s, disk)
			testkit.Check(t, disk.Resume())
			testkit.Check(t, s.WaitReady(t.Context()))
			got := make([]byte, len(data))
			if err := connect(t, s, uris).read(0, got); err != nil || !bytes.Equal(got, data) {
				t.Errorf("the volume does not have its data: %v", err)
			}
		}},
	})
}

// A disk that never opens must not keep the server from using one that is mounted late.
func TestOnlyServerRetriesADiskBesideAHungOne(t *testing.T) {
	t.Parallel()
	hung, late := hangingDisk(t), filepath.Join(tempDir(t), "late")
	s := startOn(t, hung.Point, late)
	t.Cleanup(func() { testkit.Check(t, hung.Resume()) })
	testkit.Check(t, errors.Join(s.Stop(), hung.Freeze(), os.Rename(late, late+".away"), os.Mkdir(late, 0o700)))
	ready(t, s)

	testkit.Check(t, syscall.Rename(late+".away", late)) // os.Rename does not replace a directory
	online := regexp.MustCompile(regexp.QuoteMeta(late) + " +online")
	testkit.Eventually(t, time.Minute, "the late disk is online", func() bool {
		return online.MatchString(cli(t, s, "disk", "list"))
	})
	testkit.Check(t, connect(t, s, volume(t, s, "v", "16MiB")).writeFUA(0, noise(1, 0, 4096)))
}

// launchOnFrozenDisk returns when the server reports that it is not ready because of the disk.
func launchOnFrozenDisk(t *testing.T, s *cluster.Server, disk *loopdisk.Disk) {
	t.Helper()
	testkit.Check(t, disk.Freeze())
	testkit.Check(t, s.Launch())
	testkit.Eventually(t, time.Minute, "/readyz names the disk", func() bool {
		status, reason, _ := s.Get(t.Context(), "/readyz")
		return status == http.StatusServiceUnavailable && strings.Contains(reason, disk.Point+" is not responding")
	})
}
