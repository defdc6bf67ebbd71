package rawdisk

import (
	"fmt"
	"os"
	"runtime/debug"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/csi/mount/mounttest"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// admitCase replaces every program that writes or mounts, so even a wrong check formats nothing.
type admitCase struct {
	*blankCase
	made      string // the file in which the fake mkfs.xfs leaves its superblock
	justNamed bool
}

func newAdmitCase(t *testing.T) *admitCase {
	c := &admitCase{blankCase: newBlankCase(t), made: t.TempDir() + "/superblock"}
	testkit.Check(t, os.MkdirAll(c.data, 0o700))
	c.record = testkit.Must(c.load())
	t.Setenv("MADE", c.made)
	replaceProgram(t, "mkfs.xfs", `for a; do case $a in -f) : >"$MADE.forced";; uuid=*) printf 'TYPE=xfs\nUUID=%s\nLABEL=`+labelReady+`\n' "${a#uuid=}" >"$MADE"; esac; done`)
	replaceProgram(t, "blkid", `for a; do :; done; test -e "$a" && test -e "$MADE" && exec cat "$MADE"; exit 2`)
	replaceProgram(t, "xfs_db", "")
	replaceProgram(t, "mount", "echo fake mount >&2; exit 1")
	return c
}

// released makes the disk one that the server has released.
func (c *admitCase) released() {
	f := &fileSystem{UUID: block.NewUUID(), State: ready, Loop: true, Released: true}
	c.record.FileSystems = []*fileSystem{f}
	replaceProgram(c.m.t, "blkid", `for a; do :; done; test -e "$a" || exit 2; printf 'TYPE=xfs\nUUID=`+f.UUID.String()+`\nLABEL=`+labelReady+`\n'`)
}

func (c *admitCase) expect(err error, refusal string, formats bool) {
	c.m.t.Helper()
	expectRefusal(c.m.t, err, refusal)
	if _, err := os.Stat(c.made); (err == nil) != formats {
		c.m.t.Errorf("mkfs.xfs ran: %t", err == nil)
	}
}

// forced reports whether mkfs.xfs was permitted to overwrite a file system.
func (c *admitCase) forced() bool {
	_, err := os.Stat(c.made + ".forced")
	return err == nil
}

const reachesMount = "fake mount"

func TestAdmitRules(t *testing.T) {
	renamed := func(c *admitCase) { c.record.Pins[c.device.path] = "other" }
	stray := func(c *admitCase) {
		c.sightings[true] = []sighting{{superblock: superblock{label: labelReady}}}
		c.record.FileSystems = []*fileSystem{{State: ready, Adopted: true}}
	}
	for _, row := range []struct {
		name            string
		change          func(*admitCase)
		refusal         string
		formats, pinned bool
	}{
		{"missing", func(c *admitCase) { c.device.path += "x" }, "no device", false, false},
		{"blkid fails", func(c *admitCase) { replaceProgram(c.m.t, "blkid", "exit 1") }, "blkid of", false, true},
		{"renamed", renamed, "another device", false, false},
		{"released", (*admitCase).released, "", false, false},
		{"released, but just named", func(c *admitCase) { c.released(); c.justNamed = true }, reachesMount, false, false},
		{"an unknown Gabion disk", func(c *admitCase) { c.released(); c.record.FileSystems, c.justNamed = nil, true }, reachesMount, false, false},
		{"in use", func(c *admitCase) { renamed(c); c.occupy(); c.justNamed = true }, "in use", false, true},
		{"a stray disk", stray, "this server uses", false, true},
		{"blank", func(*admitCase) {}, reachesMount, true, false},
		{"doubtful, but just named", func(c *admitCase) { renamed(c); stray(c); c.justNamed = true }, reachesMount, true, false},
	} {
		t.Run(row.name, func(t *testing.T) {
			c := newAdmitCase(t)
			row.change(c)
			_, err := c.admit(t.Context(), c.device.path, c.justNamed)
			if c.expect(err, row.refusal, row.formats); (c.record.Pins[c.device.path] == c.device.pin()) != row.pinned {
				t.Errorf("the pins are %v", c.record.Pins)
			}
		})
	}
}

func TestFormatRules(t *testing.T) {
	for _, row := range []struct {
		name    string
		change  func(*admitCase)
		refusal string
		formats bool
	}{
		{"it is gone", func(c *admitCase) { c.device.path += "x" }, "cannot be opened", false},
		{"the name means another", func(c *admitCase) { c.m.plug("sdb") }, "it changed", false},
		{"it means a file", func(c *admitCase) { c.m.rename("sdb", c.disk.File) }, "it changed", false},
		{"the record fails", func(c *admitCase) { testkit.Check(c.m.t, os.Mkdir(c.data+"/"+recordFile, 0o700)) }, "cannot record", false},
		{"it is not found again", func(c *admitCase) { c.m.unplug(c.disk) }, "no readable device", true},
		{"a second attempt", func(c *admitCase) { c.attempted(""); c.record.FileSystems[0].UUID = block.NewUUID() }, reachesMount, true},
	} {
		t.Run(row.name, func(t *testing.T) {
			c := newAdmitCase(t)
			pin := c.device.pin()
			row.change(c)
			_, err := c.format(t.Context(), c.device, pin)
			if c.expect(err, row.refusal, row.formats); row.formats && (len(c.record.FileSystems) != 1 || c.record.FileSystems[0].Pin != pin) {
				t.Errorf("the record is %+v", c.record)
			}
			if c.forced() {
				t.Error("mkfs.xfs may overwrite a file system")
			}
		})
	}
}

// The loop device passes for a real disk.
func TestFormatRulesRecordTheAttempt(t *testing.T) {
	c := newAdmitCase(t)
	replaceProgram(t, "mkfs.xfs", "exit 1")
	pin := c.device.pin()
	c.device.sys = t.TempDir() + "/sdb"
	_, err := c.format(t.Context(), c.device, pin)
	c.expect(err, "mkfs.xfs of", false)
	if f := testkit.Must(c.load()).FileSystems[0]; f.Loop || time.Since(f.Attempt.Began) > resumeWithin {
		t.Errorf("the record has %+v", f)
	}
}

func TestFormatRulesRecordWhatAFailureLeft(t *testing.T) {
	c := newAdmitCase(t)
	replaceProgram(t, "mkfs.xfs", "exit 1")
	for _, readable := range []bool{true, false} {
		_, err := c.format(t.Context(), c.device, c.device.pin())
		c.expect(err, "mkfs.xfs of", false)
		if left := testkit.Must(c.load()).FileSystems[0].Attempt.Left; (left != nil) != readable {
			t.Errorf("readable: %t, but the fingerprint is %v", readable, left)
		}
		replaceProgram(t, "mkfs.xfs", `[ $# = 0 ] || rm `+c.device.path+"; exit 1")
	}
}

// While the device is open, the kernel cannot give its name to another.
func TestFormatRulesHoldTheDeviceOnlyMeanwhile(t *testing.T) {
	c := newAdmitCase(t)
	probe := fmt.Sprintf("readlink /proc/%d/fd/* | grep -cx %s", os.Getpid(), c.disk.Path)
	count := func() int {
		return testkit.Must(strconv.Atoi(strings.TrimSpace(mounttest.Sh(t, "sh", "-c", probe+" || true"))))
	}
	defer debug.SetGCPercent(debug.SetGCPercent(-1)) // a finalizer would hide a leak
	before := count()
	replaceProgram(t, "mkfs.xfs", "echo $("+probe+") open >&2; exit 1")
	_, err := c.format(t.Context(), c.device, c.device.pin())
	if expectRefusal(t, err, fmt.Sprint(before+1, " open")); count() != before {
		t.Error("the device stays open")
	}
}
