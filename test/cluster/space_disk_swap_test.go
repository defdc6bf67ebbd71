package cluster_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/csi/mount/mounttest"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/advice"
	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// beside runs `disk prepare` and the keeper with these flags, until the server ends. That gets a
// mount namespace without devices, and the privileges that the flags of setpriv leave.
func (h *deviceHost) beside(flags, setpriv string) {
	h.before += `; mount --make-rshared /; "$gabion" disk prepare ` + flags +
		`; { ("$gabion" disk keeper ` + flags + ` & tail --pid=$$ --sleep-interval=.1 -f /dev/null; kill $!) & }`
	h.prefix = `unshare --mount --propagation slave sh -ec 'mount -t tmpfs tmpfs /dev; : >/dev/gabion; mount --bind "$0" /dev/gabion
		exec setpriv --bounding-set=-all --inh-caps=-all --pdeathsig KILL ` + setpriv + ` /dev/gabion "$@"'`
}

func (h *deviceHost) asRoot() { h.Flags = append(h.Flags, "--disk", "/dev/sdb") }

func (h *deviceHost) asInThePackage() {
	h.asRoot()
	h.before += "; chmod 777 " + h.Dir + "; install -d -o 65532 -g 65532 -m 700 " + h.data()
	h.beside(`-- "$@"`, "--reuid 65532 --regid 65532 --clear-groups")
}

func (h *deviceHost) asInTheChart() {
	h.beside(fmt.Sprintf("--data %s --mounts %s/disks --no-follow --device /dev/sdb", h.data(), h.Dir), "")
	h.before += `; for d in ` + h.Dir + `/disks/*; do [ ! -d "$d" ] || set -- "$@" --disk "$d"; done`
}

// bay is a server with one drive bay, /dev/sdb.
type bay struct {
	*deviceHost
	drive mounttest.Disk
}

func (b *bay) disk() string   { return b.Node + ":/dev/sdb" }
func (b *bay) serial() string { return filepath.Base(b.drive.File) }

func (b *bay) pull() {
	system(b.t, "rm", filepath.Join(b.dev, "sdb"), filepath.Join(b.dev, filepath.Base(b.drive.Path)))
}

// reboot also waits until the keeper, and with it the last mount, has ended.
func (b *bay) reboot() {
	testkit.Check(b.t, b.Stop())
	testkit.Eventually(b.t, time.Minute, "the keeper has ended", func() bool {
		conn, err := net.Dial("unix", filepath.Join(b.data(), "keeper.sock"))
		if err == nil {
			conn.Close()
		}
		return err != nil
	})
	awaitUnmounted(b.t, b.drive)
	ready(b.t, b.Server)
}

// shutDown stops the file system, as a failing drive does.
func (b *bay) shutDown() {
	var disks []struct{ Node, Path string }
	testkit.Check(b.t, json.Unmarshal([]byte(cli(b.t, b.Server, "disk", "list", "-o", "json")), &disks))
	for _, d := range disks {
		if d.Node == b.Node {
			system(b.t, "nsenter", "--mount", "--target", fmt.Sprint(b.PID()), "xfs_io", "-x", "-c", "shutdown", d.Path)
		}
	}
}

// awaitUnmounted waits until no mount namespace has a drive's file system.
func awaitUnmounted(t *testing.T, d mounttest.Disk) {
	t.Helper()
	testkit.Succeeds(t, time.Minute, func() error {
		f, err := os.OpenFile(d.Path, os.O_RDONLY|unix.O_EXCL, 0)
		f.Close()
		return err
	})
}

// threeBays starts one server of each layout, with a volume of three replicas.
func threeBays(t *testing.T) (c *site, bays []*bay, v cluster.URIs) {
	c = &site{rig.New(rig.Spec{Flags: []string{"--require-mounts"}, BootstrapFlags: []string{"--extent-size", "1MiB"}})}
	for _, install := range []func(*deviceHost){(*deviceHost).asRoot, (*deviceHost).asInThePackage, (*deviceHost).asInTheChart} {
		h := addDeviceHost(t, c.Cluster)
		install(h)
		bays = append(bays, &bay{h, h.plug("sdb")})
		ready(t, h.Server)
	}
	c.AwaitVoters(t)
	v = volume(t, c.Servers[0], "v", "256MiB", "--replicas", "3")
	writeNoise(t, connect(t, c.Servers[0], v), 1, 0, 2*mib)
	return c, bays, v
}

// advised waits until the status mentions a text and suggests a command, and returns that.
func advised(t *testing.T, s *cluster.Server, text, start string) (args []string) {
	t.Helper()
	testkit.Succeeds(t, time.Minute, func() error {
		status := cli(t, s, "status")
		if args = advice.Find(status, start); args == nil || !strings.Contains(strings.Join(strings.Fields(status), " "), text) {
			return fmt.Errorf("the status lacks %q or %q:\n%s", text, start, status)
		}
		return nil
	})
	return args
}

// waitingCommand is a command that waits for the operator.
type waitingCommand struct {
	*exec.Cmd
	t      *testing.T
	output string // a file
}

// runUntil starts a command, and returns when it has printed a text.
func runUntil(t *testing.T, s *cluster.Server, text string, args ...string) waitingCommand {
	t.Helper()
	out := testkit.Must(os.CreateTemp(t.TempDir(), ""))
	defer out.Close()
	flags := []string{"--timeout", "2m", "--server", fmt.Sprint("127.0.0.1:", s.Ports.Metadata)}
	r := waitingCommand{exec.Command(gabionPath, slices.Concat(args, flags)...), t, out.Name()}
	r.Stdout, r.Stderr = out, out
	testkit.Check(t, r.Start())
	t.Cleanup(r.interrupt)
	r.await(text)
	return r
}

func (r waitingCommand) await(text string) {
	r.t.Helper()
	testkit.Succeeds(r.t, time.Minute, func() error {
		if said := testkit.Must(os.ReadFile(r.output)); !bytes.Contains(said, []byte(text)) {
			return fmt.Errorf("%q has not said %q:\n%s", r.Args[1:], text, said)
		}
		return nil
	})
}

func (r waitingCommand) interrupt() { r.Process.Kill(); r.Wait() }

func (r waitingCommand) succeeds() {
	r.t.Helper()
	err := r.Wait()
	r.t.Logf("%s", testkit.Must(os.ReadFile(r.output)))
	testkit.Check(r.t, err)
}

func TestWorkingDrivesAreSwappedInTheirOnlyBays(t *testing.T) {
	t.Parallel()
	c, bays, v := threeBays(t)
	n1, r := c.Servers[0], connect(t, c.Servers[0], v)
	single := connect(t, n1, volume(t, n1, "single", "16MiB", "--replicas", "1"))
	writeNoise(t, single, 2, 0, 2*mib)
	cli(t, n1, "snapshot", "create", "v", "hourly")
	stop := writeAndFlush(t, connect(t, n1, v))
	for i, b := range bays {
		other := bays[(i+1)%len(bays)]
		mentions(t, cli(t, n1, "node", "show", b.Node), "/dev/sdb", b.serial())
		refusal := cliRefuses(t, n1, 1, "disk", []string{"drain", "remove", "drain"}[i], b.serial())
		command := runUntil(t, other.Server, "Swap the drive with the serial number "+b.serial(), advice.Find(refusal, "disk replace")...)
		awaitUnmounted(t, b.drive)
		b.pull()
		mentions(t, cliRefuses(t, n1, 1, "disk", "replace", other.disk()), "would lose a second replica")
		fresh := int64(128+32*i) * mib // in an extent group that was never written
		writeNoise(t, r, 3, fresh, fresh+mib)
		cli(t, n1, "snapshot", "create", "v", "without-"+b.Node)
		resume := advised(t, n1, "awaits its replacement", "disk replace")
		if b.Node == "n2" {
			command.interrupt()
			command = runUntil(t, n1, "there is no device", resume...)
		}
		b.drive = b.plug("sdb")
		command.succeeds()
		c.awaitHealthy(t)
		verifyNoise(t, r, 3, fresh, fresh+mib)
	}
	stop()
	verifyNoise(t, r, 1, 0, 2*mib)
	verifyNoise(t, single, 2, 0, 2*mib)
	for _, b := range bays {
		b.reboot()
	}
	c.awaitHealthy(t)
	t.Log(cli(t, n1, "disk", "list"))
}

func TestFailedDrivesAreRemountedOrReplacedAsAdvised(t *testing.T) {
	t.Parallel()
	c, bays, v := threeBays(t)
	n1, r := c.Servers[0], connect(t, c.Servers[0], v)
	cli(t, n1, "volume", "move", "v", "--to", "n1")
	for _, b := range bays {
		b.shutDown()
		testkit.Eventually(t, time.Minute, "the disk is reopened", func() bool { return strings.Count(b.Log(), `"disk opened"`) > 1 })
		c.awaitHealthy(t)

		b.pull()
		b.shutDown()
		replace := advised(t, n1, "has the serial number "+b.serial(), "disk replace "+b.disk())
		writeNoise(t, r, 1, 0, mib)
		mentions(t, cli(t, n1, "disk", "list"), b.serial())
		if said := cli(t, n1, "status", "--all") + cliRefuses(t, n1, 1, "volume", "create", "new", "--size", "1MiB"); strings.Contains(said, "--replicas 2") {
			t.Errorf("one failed disk is no reason for fewer replicas: %s", said)
		}
		if b.drive = b.plug("sdb"); b.Node == "n3" { // a used drive, in a bay that is not hot-pluggable
			b.drive.Write(t, 0, []byte("SPDKBLOB"))
			b.reboot()
			option := regexp.MustCompile(`--overwrite data-\w+`).FindString(cliRefuses(t, n1, 1, replace...))
			replace = append(advised(t, n1, "failed", "disk replace"), strings.Fields(option)...)
		}
		t.Log(cli(t, n1, replace...))
		c.awaitHealthy(t)
	}
	verifyNoise(t, r, 1, 0, 2*mib)

	command := runUntil(t, n1, "Swap the drive", "disk", "replace", bays[2].disk())
	cli(t, n1, advised(t, n1, "To use the old disk again", "disk add")...)
	command.await("was cancelled")
	c.awaitHealthy(t)
}

func TestTheOnlyReplicaKeepsItsDisk(t *testing.T) {
	t.Parallel()
	h := newDeviceHost(t, "--disk", "/dev/sdb,/dev/sdc", "--extent-size", "1MiB")
	h.plug("sdb")
	h.plug("sdc").Write(t, 0, []byte("SPDKBLOB"))
	ready(t, h.Server)
	r := connect(t, h.Server, volume(t, h.Server, "v", "16MiB"))
	writeNoise(t, r, 1, 0, mib)
	mentions(t, cliRefuses(t, h.Server, 1, "disk", "replace", "n1:/dev/sdb"), "only replica of volume v")
	t.Log(cli(t, h.Server, advised(t, h.Server, "unknown format", "disk add")...))
	h.awaitStatus(allIsWell, true)

	cli(t, h.Server, "rebalance", "pause")
	cli(t, h.Server, advice.Find(cliRefuses(t, h.Server, 1, "disk", "replace", "n1:/dev/sdb"), "rebalance resume")...)
	runUntil(t, h.Server, "Swap the drive", "disk", "replace", "n1:/dev/sdb").interrupt()
	verifyNoise(t, r, 1, 0, mib)
	t.Log(cli(t, h.Server, advised(t, h.Server, "If no disk will replace it", "disk remove")...))
	h.reboot()
	h.awaitStatus(allIsWell, true)
}

func TestAWorkingDirectoryIsSwappedInPlace(t *testing.T) {
	t.Parallel()
	c, r := siteWithData(t)
	path := c.Servers[2].Disks[0]
	command := runUntil(t, c.Servers[0], "Unmount it", "disk", "replace", "n3:"+path)
	system(t, "umount", path)
	command.await("is not a mount point")
	system(t, "mount", "--bind", rig.Mount(t, "xfs", rig.SmallestXFS), path)
	command.succeeds()
	c.awaitHealthy(t)
	holdsNoise(t, path)
	verifyNoise(t, r, 1, 0, 8*mib)
}

func TestAHungDiskIsReplacedAsAdvised(t *testing.T) {
	t.Parallel()
	c := &site{rig.Start(t, siteSpec(2, rig.SmallestXFS))}
	hanging, fresh := testkit.Must(loopdisk.New(filepath.Join(tempDir(t), "disk"), rig.SmallestXFS)), rig.Mount(t, "xfs", rig.SmallestXFS)
	t.Cleanup(func() { hanging.Close() })
	c.AddWith(t, cluster.Options{Disks: []string{hanging.Point}})
	t.Cleanup(func() { hanging.Resume() }) // or the server could not be killed
	n1 := c.Servers[0]
	writeNoise(t, connect(t, n1, volume(t, n1, "v", "128MiB", "--replicas", "3")), 1, 0, 8*mib)
	testkit.Check(t, hanging.Hang())
	command := runUntil(t, n1, "swap the drive", advised(t, n1, "is hung", "disk replace")...)
	system(t, "mount", "--bind", fresh, hanging.Point)
	command.succeeds()
	c.awaitHealthy(t)
	holdsNoise(t, fresh)
}

func TestASlowDiskIsReplacedAsAdvised(t *testing.T) {
	t.Parallel() // it mostly waits
	slow, fresh := hangingDisk(t), rig.Mount(t, "xfs", rig.SmallestXFS)
	c := &site{rig.Start(t, siteSpec(2, rig.SmallestXFS))}
	c.AddWith(t, cluster.Options{Disks: []string{slow.Point}})
	n1 := c.Servers[0]
	writeNoise(t, connect(t, n1, volume(t, n1, "v", "128MiB", "--replicas", "3")), 1, 0, 8*mib)
	defer repeatedly(t, 3*time.Second, 10*time.Millisecond, slow.Hang, slow.Resume)()
	command := runUntil(t, n1, "swap the drive", advice.Find(adviceOf(t, n1, "DiskSlow", ""), "disk replace")...)
	system(t, "mount", "--bind", fresh, slow.Point)
	command.succeeds()
	c.awaitHealthy(t)
	holdsNoise(t, fresh)
}

// The test's hosts lose their mounts with their server, so each boot runs the erasing command.
func TestStartingAfresh(t *testing.T) {
	t.Parallel()
	page := string(testkit.Must(os.ReadFile("../../docs/operate/disks.md")))
	commands := regexp.MustCompile(`(?m)^ *\$ (find .*)`).FindAllStringSubmatch(page, -1)
	for i, install := range []func(*deviceHost){(*deviceHost).asInThePackage, (*deviceHost).asInTheChart} {
		h := newDeviceHost(t)
		install(h)
		drive, boot := h.plug("sdb"), h.before
		afresh := func(erase string) {
			t.Helper()
			awaitUnmounted(t, drive)
			h.before = boot + "; " + erase + "; " + regexp.MustCompile(`"\$gabion" disk prepare [^;]*`).FindString(boot)
			ready(t, h.Server)
			writeNoise(t, connect(t, h.Server, volume(t, h.Server, "v", fmt.Sprint(len(erase), "MiB"))), 1, 0, mib) // an old "v" has another size
			h.awaitStatus(allIsWell, true)
			h.Kill()
		}
		afresh(":")
		afresh(strings.ReplaceAll(commands[i][1], "/var/lib/gabion", []string{h.data(), h.Dir}[i]))

		awaitUnmounted(t, drive)
		testkit.Check(t, os.RemoveAll(h.data()))
		h.before = boot + `; "$gabion" doctor --role server --data ` + h.data() + " --disk /dev/sdb || :"
		said := refused(t, h.Server)
		mentions(t, strings.Join(strings.Fields(said), " "), "any other cluster refuses it")
		erase := regexp.MustCompile("`(find .*?)`").FindAllStringSubmatch(said, -1)
		afresh(erase[len(erase)-1][1])
	}
}
