package cluster_test

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/csi/mount/mounttest"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/advice"
	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// deviceHost is a server that boots into a new mount namespace, whose /dev holds only the test's
// loop devices. Its mounts end with it, as at a reboot.
type deviceHost struct {
	*cluster.Server
	t   *testing.T
	dev string // becomes /dev
	// before is a shell command that runs at each boot, with the server's flags in "$@".
	before string
	// prefix is put before the server's command line.
	prefix string
}

func newDeviceHost(t *testing.T, flags ...string) *deviceHost {
	return addDeviceHost(t, rig.New(rig.Spec{Flags: append(flags, "--default-replicas", "1")}))
}

func addDeviceHost(t *testing.T, c *rig.Cluster) *deviceHost {
	needRoot(t)
	testkit.Need(t, "losetup", "unshare", "nsenter", "setpriv", "mkfs.xfs", "xfs_db", "wipefs", "mkfs.ext4")
	h := &deviceHost{t: t, dev: t.TempDir(), before: ":"}
	system(t, "mount", "-t", "tmpfs", "tmpfs", h.dev)
	t.Cleanup(func() { loopdisk.Unmount(h.dev) })
	system(t, "cp", "-a", "/dev/null", "/dev/urandom", h.dev)
	h.Server = c.Prepare(t, cluster.Options{Disks: []string{}})
	h.Machine = func(args []string, _ []int) []string {
		// The data directory stays on this host.
		args = slices.Concat(args[1:], []string{"--data", h.data()})
		script := `mount --bind "$0" /dev; gabion=$1; shift; ` + h.before + `; exec ` + h.prefix + ` "$gabion" server "$@"`
		return append([]string{"unshare", "--mount", "sh", "-ec", script, h.dev, gabionPath}, args...)
	}
	return h
}

func (h *deviceHost) data() string { return filepath.Join(h.Dir, "data") }

// plug connects a blank disk. The name of its file is its serial number.
func (h *deviceHost) plug(name string) mounttest.Disk {
	d := mounttest.NewDisk(h.t, 400*mib)
	file := filepath.Join(filepath.Dir(d.File), fmt.Sprintf("S4EW%04sN", strings.TrimPrefix(d.Path, "/dev/loop")))
	testkit.Check(h.t, os.Rename(d.File, file))
	d.File = file
	system(h.t, "cp", "-a", d.Path, h.dev)
	h.name(name, d)
	h.t.Cleanup(h.Kill) // before the device goes
	return d
}

func (h *deviceHost) name(name string, d mounttest.Disk) {
	system(h.t, "ln", "-sfn", filepath.Base(d.Path), filepath.Join(h.dev, name))
}

// run runs gabion as root on the running host.
func (h *deviceHost) run(args ...string) string {
	out, _ := exec.Command("nsenter", append([]string{"--mount", "--target", strconv.Itoa(h.PID()), gabionPath}, args...)...).CombinedOutput()
	return string(out)
}

func (h *deviceHost) reboot() {
	testkit.Check(h.t, h.Stop())
	ready(h.t, h.Server)
}

// disks returns the state and the path of each disk, by its id.
func (h *deviceHost) disks() map[string]string {
	disks := map[string]string{}
	for _, line := range strings.Split(strings.TrimSpace(cli(h.t, h.Server, "disk", "list")), "\n")[1:] {
		f := strings.Fields(line)
		disks[f[6]] = f[2] + " " + f[1]
	}
	return disks
}

func (h *deviceHost) awaitStatus(text string, present bool) {
	h.t.Helper()
	testkit.Eventually(h.t, time.Minute, "the status changes on "+text, func() bool {
		return strings.Contains(strings.Join(strings.Fields(cli(h.t, h.Server, "status")), " "), text) == present
	})
}

func requireNeverWritten(t *testing.T, d mounttest.Disk) {
	t.Helper()
	if blocks := system(t, "stat", "--format=%b", d.File); blocks != "0\n" {
		t.Errorf("%s has %s blocks", d.Path, blocks)
	}
}

func TestBlockDevicesSurviveARebootWithOtherNames(t *testing.T) {
	t.Parallel()
	h := newDeviceHost(t, "--disk", "/dev/sdb,/dev/sdd")
	first, second, foreign, blank := h.plug("sdb"), h.plug("sdc"), h.plug("sdd"), h.plug("sde")
	system(t, "mkfs.ext4", "-q", foreign.Path)
	ready(t, h.Server)
	h.awaitStatus("/dev/sdd was left unchanged, because it has a signature (ext4)", true)
	mentions(t, h.run("doctor", "--role", "server", "--data", h.data(), "--disk", "/dev/sdb,/dev/sdd,/dev/sde"),
		"and mounted at "+h.data()+"-disks/xfs-", "signature (ext4)", "a blank device of 400MiB")
	mentions(t, cliRefuses(t, h.Server, 1, "disk", "add", "n1", "/dev/sdd"), "signature (ext4)")
	added := cli(t, h.Server, "disk", "add", "n1", "/dev/sdc")
	mentions(t, added, "n1:/dev/sdc")
	mentions(t, cli(t, h.Server, "disk", "add", "n1", "/dev/sdc"), strings.Fields(added)[2])
	before := h.disks()

	h.name("sdb", blank)
	h.name("sdc", first)
	h.name("sde", second)
	h.reboot()
	after := h.disks()
	for id, disk := range before {
		if len(before) != 2 || len(after) != 2 || after[id] != disk || strings.HasPrefix(disk, "failed") {
			t.Fatalf("the disks were %v, and are %v", before, after)
		}
	}
	requireNeverWritten(t, blank)
}

func TestAMissingBlockDeviceIsReplaced(t *testing.T) {
	t.Parallel()
	h := newDeviceHost(t, "--disk", "/dev/sdb")
	old := h.plug("sdb")
	h.plug("sdc")
	ready(t, h.Server)
	var id string
	for id = range h.disks() {
	}
	cli(t, h.Server, "disk", "add", "n1", "/dev/sdc")

	testkit.Check(t, os.Remove(filepath.Join(h.dev, filepath.Base(old.Path))))
	next := h.plug("sdb")
	h.reboot()
	h.awaitStatus("No other device is formatted in its place", true)
	requireNeverWritten(t, next)
	mentions(t, h.run("disk", "forget", "--data", h.data(), "/dev/sdb"), "gabion disk remove")

	mentions(t, cli(t, h.Server, "disk", "replace", id, "/dev/sdb"), "has replaced")
	mentions(t, h.run("disk", "forget", "--data", h.data(), "/dev/sdb"), "is forgotten")
	h.awaitStatus("A block device is not in use", false)
	h.reboot()
	if disks := h.disks(); len(disks) != 2 || disks[id] != "" {
		t.Errorf("after the replacement of %s: %v", id, disks)
	}
}

func TestDevicesAreForgottenAsAdvised(t *testing.T) {
	t.Parallel()
	h := newDeviceHost(t, "--disk", "/dev/sdb,/dev/sdc")
	h.plug("sdb")
	h.plug("sdc")
	gone := h.plug("sdd")
	ready(t, h.Server)
	mentions(t, h.run("disk", "prepare", "--data", h.data(), "--device", "/dev/sdd"), filepath.Base(gone.Path))
	system(t, "rm", filepath.Join(h.dev, "sdd"), filepath.Join(h.dev, filepath.Base(gone.Path)))
	h.reboot()
	mentions(t, h.run(advised(t, h.Server, "A block device is not in use", "disk forget")...), "/dev/sdd is forgotten")
	h.awaitStatus(allIsWell, true)

	forget := []string{"disk", "forget", "--data", h.data(), "/dev/sdc"}
	asAdvised(t, h.Server, h.run(forget...), "disk remove", "NODE=n1")
	mentions(t, h.run(forget...), "/dev/sdc is forgotten")
}

// The Debian package and the chart prepare the devices for a server that may not mount.
func TestAServerWithoutPrivilegesUsesPreparedDevices(t *testing.T) {
	t.Parallel()
	h := newDeviceHost(t, "--disk", "/dev/sdb")
	h.plug("sdb")
	second := h.plug("sdc")
	h.prefix = "setpriv --bounding-set=-sys_admin --inh-caps=-sys_admin"
	mentions(t, refused(t, h.Server), "no listed device can be used", "gabion disk prepare")

	h.before = `"$gabion" disk prepare --data /overridden -- "$@"`
	ready(t, h.Server)
	mentions(t, cliRefuses(t, h.Server, 1, "disk", "add", "n1", "/dev/sdc"), "may not mount")
	prepare := []string{"disk", "prepare", "--data", h.data(), "--node", "n1", "--device", "/dev/sdc", "--device", "n2=/dev/sdc"}
	mentions(t, h.run(append(prepare, "--device", "n1=")...), "/dev/sdb")
	requireNeverWritten(t, second)
	mentions(t, h.run(prepare...), filepath.Base(second.Path))
	cli(t, h.Server, "disk", "add", "n1", "/dev/sdc")
	third, add := h.plug("sdd"), []string{"disk", "add", "n1", "/dev/sdd"}
	mentions(t, h.run(advice.Find(cliRefuses(t, h.Server, 1, add...), "disk prepare")...), filepath.Base(third.Path))
	cli(t, h.Server, add...)
	h.reboot()
	if disks := h.disks(); len(disks) != 3 {
		t.Errorf("after a reboot: %v", disks)
	}
	h.awaitStatus(allIsWell, true)
}
