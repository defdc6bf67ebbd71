package rawdisk

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/csi/mount/mounttest"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// These tests call the checks alone, so they format nothing even if a check is wrong.

type blankCase struct {
	*pass
	m      *machine
	disk   mounttest.Disk
	device device
}

func newBlankCase(t *testing.T) *blankCase {
	m := newMachine(t)
	disk := m.plug("sdb")
	return &blankCase{m.newPass(&record{}, []string{m.path("sdb")}), m, disk, testkit.Must(m.lookUp(m.path("sdb")))}
}

// write puts data on the disk, and returns the fingerprint.
func (c *blankCase) write(at int64) string {
	c.disk.Write(c.m.t, at, []byte("data"))
	return testkit.Must(c.sample(c.m.t.Context(), c.device))
}

// attempted records a start of mkfs.xfs that has left data.
func (c *blankCase) attempted(pin string) {
	c.disk.Write(c.m.t, 0, []byte("data"))
	c.record.FileSystems = []*fileSystem{{Names: []string{c.device.path}, State: formatting, Pin: pin, Attempt: formatAttempt{Began: time.Now()}}}
}

func (c *blankCase) occupy() {
	f := testkit.Must(os.OpenFile(c.disk.Path, os.O_RDONLY|os.O_EXCL, 0))
	c.m.t.Cleanup(func() { f.Close() })
}

func expectRefusal(t *testing.T, err error, want string) {
	t.Helper()
	if (err == nil) != (want == "") || !strings.Contains(fmt.Sprint(err), want) {
		t.Errorf("got %v, want the refusal %q", err, want)
	}
}

func TestBlankRules(t *testing.T) {
	const data = "unknown format"
	program := func(name, script string) func(*blankCase) {
		return func(c *blankCase) { replaceProgram(c.m.t, name, script) }
	}
	for _, row := range []struct {
		name    string
		change  func(*blankCase)
		refusal string
	}{
		{"too small", func(c *blankCase) { c.disk.Grow(c.m.t, 1<<20) }, "has only"},
		{"in use", (*blankCase).occupy, "in use"},
		{"invisible under its kernel name", func(c *blankCase) { c.m.unplug(c.disk) }, "not also visible"},
		{"a signature", program("wipefs", "echo ext4"), "signature (ext4)"},
		{"it cannot be opened", func(c *blankCase) { c.m.rename("sdb", "missing") }, "cannot be"},
		{"blank", func(*blankCase) {}, ""},
		{"wipefs fails", program("wipefs", "exit 1"), "wipefs of"},
		{"data in the middle", func(c *blankCase) { c.disk.Write(c.m.t, minSize/2, []byte{1}) }, data},
		{"data that was given up", func(c *blankCase) { c.Overwrite = []string{c.write(0)} }, ""},
		{"an interrupted format", func(c *blankCase) { c.attempted(c.device.pin()) }, ""},
		{"one that left other data", func(c *blankCase) { c.attempted(c.device.pin()); c.record.FileSystems[0].Attempt.Left = new("") }, data},
		{"one of another device", func(c *blankCase) { c.attempted("other") }, data},
	} {
		t.Run(row.name, func(t *testing.T) {
			c := newBlankCase(t)
			row.change(c)
			expectRefusal(t, c.checkBlank(t.Context(), c.device), row.refusal)
		})
	}
}

func TestBlankRulesAfterAFormat(t *testing.T) {
	for name, c := range map[string]struct {
		ago      time.Duration
		left     *string
		explains bool
	}{
		"it was interrupted": {0, nil, true},
		"long ago":           {resumeWithin, nil, false},
		"it left this data":  {0, new("this"), true},
		"it left other data": {0, new("other"), false},
	} {
		if got := (formatAttempt{time.Now().Add(-c.ago), c.left}).explains("this"); got != c.explains {
			t.Errorf("%s: the attempt explains the data: %t", name, got)
		}
	}
}

func TestSampleOfOtherDataOrHardwareDiffers(t *testing.T) {
	c := newBlankCase(t)
	first, second := c.write(0), c.write(9)
	if c.disk.Grow(t, 2*minSize); first == second || second == c.write(9) {
		t.Error("the fingerprints are equal")
	}
}

func TestSampleOfAShorterDeviceFails(t *testing.T) {
	c := newBlankCase(t)
	small := mounttest.NewDisk(t, minSize-1<<20)
	c.m.rename("sdb", small.Path)
	_, err := c.sample(t.Context(), c.device)
	expectRefusal(t, err, "cannot be read")
}

func TestSampleOfAMissingDeviceFails(t *testing.T) {
	if got, err := (sampling{Path: filepath.Join(t.TempDir(), "missing"), Size: minSize}).fingerprint(); err == nil {
		t.Errorf("got %q", got)
	}
}

// A swap retires the old disk if its device is unreadable, so a failed process must not count as that.
func TestSampleOfAFailedProcessSaysNothingOfTheDevice(t *testing.T) {
	c := newBlankCase(t)
	t.Setenv("GOMEMLIMIT", "malformed") // the Go runtime of the child exits at once
	_, err := c.sample(t.Context(), c.device)
	if _, refused := errors.AsType[unreadable](err); refused || !errors.Is(err, block.ErrUnavailable) {
		t.Errorf("got %v", err)
	}
}

func TestSampleOfAHungDeviceFails(t *testing.T) {
	c := newBlankCase(t)
	c.device.path = filepath.Join(t.TempDir(), "pipe") // opening it blocks
	testkit.Check(t, unix.Mkfifo(c.device.path, 0o600))
	c.readLimit = 50 * time.Millisecond
	_, err := c.sample(t.Context(), c.device)
	expectRefusal(t, err, "is not responding")
}

// The dd of uutils fails with iflag=direct, and hosts need not have one at all.
func TestFormatNeedsNoBasicTools(t *testing.T) {
	m := newMachine(t)
	for _, program := range []string{"dd", "rmdir"} {
		replaceProgram(t, program, "exit 1")
	}
	disk := m.mountsOnly(m.plug("sdb"), "sdb")
	testkit.Check(t, m.unmount(t.Context(), testkit.Must(m.load()).FileSystems[0]))
	if left := entries(m.mounts); len(left) > 0 {
		t.Errorf("%s has left the mount points %q", disk.Device, left)
	}
}

// Another device has a Gabion file system, which may be the one that the name was meant for.
// A stray loop device says nothing about the names of real disks.
func TestStrayRulesKeepLoopDevicesApart(t *testing.T) {
	c := newBlankCase(t)
	c.record.FileSystems = []*fileSystem{{State: ready, Adopted: true}}
	c.sightings[true], c.sightings[false] = []sighting{{superblock: superblock{label: labelReady}}}, nil
	expectRefusal(t, c.checkNoStray(t.Context(), c.device), "this server uses")
	c.device.sys = filepath.Join(t.TempDir(), "sdb")
	expectRefusal(t, c.checkNoStray(t.Context(), c.device), "")
}

func TestStrayRules(t *testing.T) {
	for name, row := range map[string]struct {
		label         string
		known         *fileSystem
		listed, inUse bool
		refusal       string
	}{
		"it is unknown":          {label: labelReady, refusal: "is not listed"},
		"it is listed too":       {label: labelReady, listed: true},
		"it is another server's": {label: labelReady, inUse: true},
		"it is unfinished":       {label: labelUnfinished},
		"it was added":           {label: labelReady, known: &fileSystem{State: ready}},
		"it was adopted":         {label: labelReady, known: &fileSystem{State: ready, Adopted: true}, refusal: "this server uses"},
		"it was forgotten":       {label: labelReady, known: &fileSystem{State: forgotten, Adopted: true}},
	} {
		t.Run(name, func(t *testing.T) {
			c := newBlankCase(t)
			c.disk = c.m.plug("sdc")
			stray := sighting{device: testkit.Must(c.lookUp(c.m.path("sdc")))}
			stray.label = row.label
			if c.sightings[true] = []sighting{stray}; row.known != nil {
				c.record.FileSystems = []*fileSystem{row.known}
			}
			if row.listed {
				c.listed = append(c.listed, stray.path)
			}
			if row.inUse {
				c.occupy()
			}
			expectRefusal(t, c.checkNoStray(t.Context(), c.device), row.refusal)
		})
	}
}

func TestPinRules(t *testing.T) {
	p := New(t.TempDir(), "").newPass(&record{Pins: map[string]string{"same": "pin", "renamed": "other"}}, nil)
	for name, refusal := range map[string]string{"new": "", "same": "", "renamed": "may have meant another device"} {
		expectRefusal(t, p.checkPin(device{path: name}, "pin"), refusal)
	}
}

func TestStrayRulesNeedASearch(t *testing.T) {
	c := newBlankCase(t)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if c.checkNoStray(ctx, c.device) == nil {
		t.Error("a failed search permits the format")
	}
}

// Records and chart values hold the fingerprints of earlier releases.
func TestFingerprintIgnoresErasedMedia(t *testing.T) {
	for content, want := range map[string]bool{"\x00\x00": true, "\xff\xff": true, "\x00\xff": false} {
		if erased([]byte(content)) != want {
			t.Errorf("%q counts as erased: %t", content, !want)
		}
	}
}

func TestFingerprintIsStable(t *testing.T) {
	c := newBlankCase(t)
	c.disk.Grow(t, minSize+4096)
	for _, at := range []int64{0, minSize / 2} {
		c.write(at)
	}
	if got, want := c.write(minSize+100), "data-4cd0557b5cb0de34"; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}
