package rawdisk

import (
	"fmt"
	"os"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/csi/mount/mounttest"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// restoreCase has one recorded file system, whose disk shows a label until it is formatted.
type restoreCase struct {
	*admitCase
	f        *fileSystem
	realMkfs string
}

func newRestoreCase(t *testing.T, s state, label string) *restoreCase {
	c := &restoreCase{realMkfs: find("mkfs.xfs")}
	c.admitCase = newAdmitCase(t)
	c.f = &fileSystem{UUID: block.NewUUID(), Names: []string{c.device.path}, Loop: true, State: s}
	c.record.FileSystems = []*fileSystem{c.f}
	replaceProgram(t, "blkid", `test -e "$MADE" && exec cat "$MADE"; printf 'TYPE=xfs\nUUID=`+c.f.UUID.String()+`\nLABEL=`+label+`\n'`)
	return c
}

func (c *restoreCase) mountAs(kind string) {
	testkit.Check(c.m.t, os.MkdirAll(c.point(c.f), 0o700))
	testkit.Check(c.m.t, unix.Mount(c.disk.Path, c.point(c.f), kind, 0, ""))
}

func (c *restoreCase) mountWorking() {
	mounttest.Sh(c.m.t, c.realMkfs, "-q", c.disk.Path)
	c.mountAs("xfs")
}

// mountDead mounts a file system that has no device.
func (c *restoreCase) mountDead() { c.mountAs("tmpfs") }

// unlist searches first, because no search finds a loop device unless one is listed.
func (c *restoreCase) unlist() {
	testkit.Must(c.sighted(c.m.t.Context(), true))
	c.m.plug("sdb")
}

func TestRestoreRules(t *testing.T) {
	const missing = "no readable device"
	for _, row := range []struct {
		state         state
		label         string
		unused, inUse string // the refusals
		formats       bool   // if it is unused
	}{
		{formatting, labelUnfinished, reachesMount, "in use", true},
		{formatting, labelReady, reachesMount, reachesMount, false},
		{formatting, "other", "", "", false},
		{ready, labelUnfinished, reachesMount, reachesMount, false},
		{ready, labelReady, reachesMount, reachesMount, false},
		{ready, "other", missing, missing, false},
		{forgotten, labelUnfinished, "", "", false},
		{forgotten, labelReady, "", "", false},
		{forgotten, "other", "", "", false},
	} {
		for inUse, refusal := range map[bool]string{false: row.unused, true: row.inUse} {
			t.Run(fmt.Sprintf("%s, %s, in use %t", row.state, row.label, inUse), func(t *testing.T) {
				c := newRestoreCase(t, row.state, row.label)
				if inUse {
					c.occupy()
				}
				c.expect(c.restore(t.Context(), c.f), refusal, row.formats && !inUse)
				if c.forced() != (row.formats && !inUse) {
					t.Errorf("mkfs.xfs may overwrite the unfinished file system: %t", c.forced())
				}
			})
		}
	}
}

// Each row prevents the repetition of an unfinished format.
func TestRestoreRulesForAnUnfinishedFormat(t *testing.T) {
	for _, row := range []struct {
		name    string
		change  func(*restoreCase)
		refusal string
	}{
		{"released", func(c *restoreCase) { c.f.Released = true }, ""},
		{"held", func(c *restoreCase) { c.f.Held = true }, "is held"},
		{"another UUID", func(c *restoreCase) { c.f.UUID = block.NewUUID() }, ""},
		{"on two devices", func(c *restoreCase) { c.m.plug("sdc") }, "disconnect the copies"},
		{"too small", func(c *restoreCase) { c.unlist(); c.disk.Grow(c.m.t, 1<<20) }, "has only"},
		{"mounted", (*restoreCase).mountWorking, "in use"},
		{"blkid fails", func(c *restoreCase) { replaceProgram(c.m.t, "blkid", "exit 1") }, ""},
		{"mkfs.xfs fails", func(c *restoreCase) { replaceProgram(c.m.t, "mkfs.xfs", "exit 1") }, "mkfs.xfs of"},
	} {
		t.Run(row.name, func(t *testing.T) {
			c := newRestoreCase(t, formatting, labelUnfinished)
			row.change(c)
			if c.expect(c.restore(t.Context(), c.f), row.refusal, false); c.f.State != formatting {
				t.Errorf("the file system is %s", c.f.State)
			}
		})
	}
}

func TestRestoreRulesForMounts(t *testing.T) {
	stuck := func(c *restoreCase) { c.mountDead(); replaceProgram(c.m.t, "umount", "exit 1") }
	foreign := func(c *restoreCase) { c.unlist(); c.occupy() }
	for _, row := range []struct {
		name              string
		state             state
		change            func(*restoreCase)
		refusal           string
		mounted, observed bool
	}{
		{"a working mount needs no search", ready, func(c *restoreCase) { c.mountWorking(); c.m.unplug(c.disk) }, "", true, true},
		{"dead", ready, (*restoreCase).mountDead, reachesMount, false, true},
		{"dead, and umount fails", ready, stuck, "umount of", true, false},
		{"forgotten", forgotten, (*restoreCase).mountDead, "", false, false},
		{"forgotten, and umount fails", forgotten, stuck, "umount of", true, false},
		{"unlisted", ready, (*restoreCase).unlist, reachesMount, false, true},
		{"unlisted and in use", ready, foreign, "in use", false, false},
		{"the same, but unrestricted", ready, func(c *restoreCase) { foreign(c); c.Unrestricted = true }, reachesMount, false, true},
		{"unlisted and mounted here", formatting, func(c *restoreCase) { c.unlist(); c.mountWorking() }, "", true, true},
	} {
		t.Run(row.name, func(t *testing.T) {
			c := newRestoreCase(t, row.state, labelReady)
			row.change(c)
			c.expect(c.restore(t.Context(), c.f), row.refusal, false)
			if sys, dead := c.mounted(c.f); (sys != "" || dead) != row.mounted || (c.f.Pin != "") != row.observed {
				t.Errorf("mounted from %q, dead: %t; the pin is %q", sys, dead, c.f.Pin)
			}
		})
	}
}

func TestAdoptionRules(t *testing.T) {
	const unrecorded state = "unrecorded"
	for s, adoptsUnfinished := range map[state]bool{formatting: true, ready: false, forgotten: false, unrecorded: false} {
		p, uuid := &pass{record: newRecord()}, block.NewUUID()
		if s != unrecorded {
			p.record.FileSystems = []*fileSystem{{UUID: uuid, State: s}}
		}
		for label, want := range map[string]bool{labelReady: true, labelUnfinished: adoptsUnfinished, "other": false, "": false} {
			if got := p.adoptable(superblock{uuid, label}); got != want {
				t.Errorf("%s with the label %q: adoptable: %t", s, label, got)
			}
		}
	}
}
