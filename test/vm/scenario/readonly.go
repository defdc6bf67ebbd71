package scenario

import (
	"bytes"
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/csi/mount"
	"github.com/gabion-storage/gabion/test/vm/lab"
)

// rawReadOnly: a pod that has a writable raw volume read-only cannot write to it, even as root. It
// sees another pod's writes and the volume's growth, also after the plugin's container restarts.
func rawReadOnly(t *lab.T) {
	t.LoadDriver()
	t.Server()
	// As in a container, each plugin has its own mount namespace and shares its mounts.
	p := t.PluginUnder("unshare", "--mount", "--propagation", "unchanged")
	v := t.Volume(p, p, lab.VolumeSpec{Name: "raw", Block: true, Size: 16 * mib})
	writer, reader := v.Up("writer"), v.Target("reader")
	t.Check(v.TryPublishTo(t.Context(), "reader", true), "publishing read-only")
	kubelets := strings.TrimSpace(t.Sh("losetup", "--find", "--show", reader)) // as the kubelet holds a raw volume
	check := func(text string) {
		last := v.Size - 4096
		t.Poke(writer, last, []byte(text))
		t.Sh("blockdev", "--setrw", reader)
		seek := "seek=" + strconv.FormatInt(last/4096, 10)
		_, err := t.Try("dd", "if=/dev/zero", "of="+reader, "bs=4096", "count=1", seek, "conv=fsync")
		t.Refused(err, "a write to the read-only target")
		_, err = t.Try("blkdiscard", "--force", reader)
		t.Refused(err, "a discard of the read-only target")
		if got, err := lab.ReadDirect(reader, last, 4096); err != nil || !bytes.HasPrefix(got, []byte(text)) {
			t.Errorf("the reader sees %.10q, want %q: %v", got, text, err)
		}
		geometry := func(path string) string { return t.Sh("blockdev", "--getss", "--getsize64", path) }
		if got, want := geometry(reader), geometry(writer); got != want {
			t.Errorf("the reader's block size and size are %q, want %q", got, want)
		}
	}
	check("before")
	p.Kill()
	p.Start()
	t.Check(v.TryPublishTo(t.Context(), "reader", true), "publishing read-only again")
	v.Expand(32 * mib)
	check("after")
	v.UnpublishFrom("writer")
	t.RefusedAs(v.TryUnstage(t.Context()), "unstaging under the reader", lab.InUse, reader)
	t.Settle()
	t.Sh("losetup", "--detach", kubelets)
	v.Down() // a loop device that remained would keep the nbd device, and fail this
}

// cloneInUse returns a ReadOnlyMany clone of a mounted volume, attached but not staged. Only its
// journal records the file "synced".
func cloneInUse(t *lab.T, s *lab.Server, p *lab.Plugin, spec lab.VolumeSpec) *lab.Volume {
	spec.Name, spec.Size = "source", smallest[cmp.Or(spec.FS, "ext4")]
	source := t.Volume(p, p, spec)
	pod := source.Up("writer")
	t.Write(filepath.Join(pod, "synced"), confidential)
	s.CLI("snapshot", "create", source.Name, "in-use", "--no-flush")
	spec.Name, spec.Snapshot = "clone", s.VolumeID("in-use")
	spec.Access, spec.ReadOnly = csispec.VolumeCapability_AccessMode_MULTI_NODE_READER_ONLY, true
	source.Down()
	clone := t.Volume(p, p, spec)
	clone.Create()
	clone.Publish()
	return clone
}

// replayLayers lists the device-mapper snapshots and loop devices that hold replayed journals.
func replayLayers(t *lab.T) (found []string) {
	for line := range strings.Lines(t.Sh("sh", "-c", "dmsetup ls; losetup --list")) {
		if strings.Contains(line, "gabion-replay") {
			found = append(found, strings.TrimSpace(line))
		}
	}
	return found
}

func noReplayLayers(t *lab.T, when string) {
	t.Eventually(10*time.Second, "the replay layer is gone "+when, func() bool { return len(replayLayers(t)) == 0 })
}

// readOnlyClone: readers of a clone of a mounted volume see its synced files, also after the
// plugin's container restarts. They write nothing, and are unstaged without a server (B081).
func readOnlyClone(spec lab.VolumeSpec) func(*lab.T) {
	return func(t *lab.T) {
		t.LoadDriver()
		s := t.Server()
		p := t.PluginUnder("unshare", "--mount", "--ipc", "--propagation", "unchanged")
		v := cloneInUse(t, s, p, spec)
		v.Stage()
		t.Expect(filepath.Join(v.PublishTo("a"), "synced"), confidential)
		if len(replayLayers(t)) != 2 {
			t.Errorf("want one snapshot and one loop device: %q", replayLayers(t))
		}
		p.Restart()
		v.Stage()
		pod := v.PublishTo("b")
		v.Expand(v.Size + 16*mib)
		t.Expect(filepath.Join(pod, "synced"), confidential)
		_, err := t.Try("mount", "-o", "remount,rw", v.Staging())
		t.Refused(err, "remounting for writing")
		t.Refused(lab.TryWrite(filepath.Join(pod, "new"), "text"), "a write", "read-only")
		if wrong := v.Health(); len(wrong) > 0 {
			t.Errorf("the volume is reported as unhealthy: %q", wrong)
		}
		const sectorsWritten = 6 // the count of write requests would include flushes
		if stat := strings.Fields(v.Queue("stat")); stat[sectorsWritten] != "0" {
			t.Errorf("%s sectors were written to the volume", stat[sectorsWritten])
		}
		v.UnpublishFrom("a")
		t.RefusedAs(v.TryUnstage(t.Context()), "unstaging under a reader", lab.InUse, pod)
		v.UnpublishFrom("b")
		s.Kill()
		t.Check(v.TryUnstage(t.Context()), "unstaging without a server")
		noReplayLayers(t, "after the unstage")
		s.Start()
	}
}

// replayInterrupted: both a stage and an unstage continue from every state that a killed replay can
// leave, and a host without dm-snapshot refuses the stage (B081).
func replayInterrupted(t *lab.T) {
	s, p := cluster(t)
	v := cloneInUse(t, s, p, lab.VolumeSpec{})
	refusesWithoutSnapshots(t, v)
	// halfMade leaves the staged device with a layer that has no table, an inactive one or an active one.
	halfMade := func(steps int) {
		v.Stage()
		name := strings.Fields(replayLayers(t)[0])[0]
		t.Sh("umount", v.Staging())
		noReplayLayers(t, "after a manual unmount")
		for _, args := range [][]string{
			{"create", "--notable", name},
			{"load", "--readonly", name, "--table", "0 8 linear /dev/" + v.Device() + " 0"},
			{"resume", name},
		}[:steps] {
			t.Sh("dmsetup", args...)
		}
	}
	killWhen := func(pattern string) {
		p.KillWhen(pattern, func() bool { found, _ := filepath.Glob(pattern); return len(found) > 0 }, v.TryStage)
		p.Start()
	}
	for i, interrupt := range []func(){
		func() { halfMade(1) },
		func() { halfMade(2) },
		func() { halfMade(3) },
		func() { killWhen("/sys/block/loop*/loop/backing_file") },
		func() { killWhen("/sys/block/nbd*/holders/dm-*") },
		func() { killWhen("/proc/fs/jbd2/dm-*") },         // during the replay
		func() { v.Stage(); t.Sh("umount", v.Staging()) }, // before the mount, or after the unmount
	} {
		interrupt()
		v.Unstage()
		noReplayLayers(t, fmt.Sprint("after interruption ", i))
		interrupt()
		v.Stage()
		t.Expect(filepath.Join(v.Staging(), "synced"), confidential)
		v.Unstage()
		noReplayLayers(t, fmt.Sprint("after the stage that followed interruption ", i))
	}

	v.Stage()
	layers, _ := filepath.Glob("/sys/block/" + v.Device() + "/holders/dm-*")
	release := t.Hold("/dev/" + filepath.Base(layers[0]))
	t.RefusedAs(v.TryUnstage(t.Context()), "unstaging an open layer", lab.InUse, "still open")
	release()
	noReplayLayers(t, "after the last close")

	v.Stage()
	v.Unpublish()
	t.Eventually(time.Minute, "the revoked device fails", func() bool { return strings.Contains(v.Abnormal(), "not attached") })
	t.Expect(filepath.Join(v.Up("a"), "synced"), confidential)
	v.Down()
	noReplayLayers(t, "after its device was replaced")
}

// replayWithoutPlugin: a program that calls only Mount and Unmount, and names no volume, sees the
// synced files and gets its device back. ext4's journal options do not prevent the replay (B081).
func replayWithoutPlugin(t *lab.T) {
	image, dirty, point := filepath.Join(t.Dir, "image"), filepath.Join(t.Dir, "dirty"), filepath.Join(t.Dir, "point")
	t.Sh("sh", "-ec", `modprobe loop; mkdir "$2"; mkfs.ext4 -q -b 4096 "$1" 32M; mount -o loop "$1" "$2"`, "sh", image, point)
	t.Write(filepath.Join(point, "synced"), confidential)
	t.Sh("cp", "--sparse=always", image, dirty)
	t.Sh("umount", point)
	device := strings.TrimSpace(t.Sh("losetup", "--find", "--show", "--read-only", dirty))
	defer t.Sh("losetup", "--detach", device)
	host := mount.NewLinux()
	origin, err := host.Inspect(device)
	t.Check(err, "inspecting %s", device)
	for _, flags := range []string{"", "commit=30,data=writeback,data_err=abort,journal_checksum", "data=journal"} {
		options, err := mount.ParseOptions(mount.Ext4, []string{flags})
		t.Check(err, "parsing %q", flags)
		f := mount.FileSystem{Device: device, Type: mount.Ext4, Options: options, ReadOnly: true}
		t.Check(host.Try(f), "a trial with %q", flags)
		t.Check(host.Mount(f, point), "mounting with %q", flags)
		t.Expect(filepath.Join(point, "synced"), confidential)
		table, err := host.Table()
		if e, _ := table.At(point); err != nil || e.Number != origin.Number || e.Layer == (mount.Number{}) {
			t.Errorf("with %q, want a layer over %s: %+v, %v", flags, origin.Number, e, err)
		}
		t.Check(host.Unmount(point), "unmounting")
		claimed, err := os.OpenFile(device, os.O_RDONLY|os.O_EXCL, 0)
		t.Check(err, "claiming the device after the unmount")
		t.Check(claimed.Close(), "closing %s", device)
	}
	noReplayLayers(t, "after the unmount")
}

func refusesWithoutSnapshots(t *lab.T, v *lab.Volume) {
	const loader = "/proc/sys/kernel/modprobe"
	t.Sh("sh", "-c", "modprobe loop; modprobe dm-snapshot; rmmod dm-snapshot")
	was := lab.ReadText(loader)
	defer func() { t.Check(os.WriteFile(loader, []byte(was), 0), "restoring %s", loader) }()
	t.Check(os.WriteFile(loader, []byte("/bin/false"), 0), "%s", loader)
	v.NotStaged("without dm-snapshot", "journal", "modprobe dm-snapshot")
	noReplayLayers(t, "after a refusal")
}
