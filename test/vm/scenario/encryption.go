package scenario

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/test/vm/lab"
)

func encryption() []lab.Scenario {
	return []lab.Scenario{
		{Name: "B094-encrypted/ext4", Run: encryptedFileSystem, Once: true},
		{Name: "B094-encrypted/block", Run: encryptedBlock, Once: true},
		{Name: "B094-foreign-luks", Run: foreignLUKS, Once: true},
		{Name: "encrypted/interrupted", Run: encryptedInterrupted, Once: true},
		{Name: "encrypted/failed-device", Run: encryptedFailedDevice, Long: true},
		{Name: "encrypted/cli", Run: encryptedCLI, Once: true},
		{Name: "encrypted/xfs", Run: encryptedXFS, Long: true},
	}
}

const (
	confidential = "confidential marker"
	firstPhrase  = "Kq7 first phrase"
	secondPhrase = "Kq7 second phrase"
)

func secretOf(passphrase string) map[string]string {
	return map[string]string{"passphrase": passphrase}
}

func encryptedSpec(name string, raw bool) lab.VolumeSpec {
	return lab.VolumeSpec{Name: name, Block: raw, Size: 32 * mib, Parameters: map[string]string{"encrypted": "true"}, Secret: secretOf(firstPhrase)}
}

func keyFile(t *lab.T, name, text string) string {
	path := filepath.Join(t.Dir, name)
	t.Check(os.WriteFile(path, []byte(text), 0o600), "a key file")
	return path
}

// stores reports whether any file on the server's disk contains a text.
func stores(t *lab.T, s *lab.Server, text string) bool {
	return t.Sh("sh", "-c", `grep -rlF "$1" "$2"; [ $? -le 1 ]`, "sh", text, s.Disk) != ""
}

func expectSize(t *lab.T, device string, want int64) {
	if got := strings.TrimSpace(t.Sh("blockdev", "--getsize64", device)); got != fmt.Sprint(want) {
		t.Fatalf("%s has %s bytes, want %d", device, got, want)
	}
}

// encryptedFileSystem runs the plugin without access to udev's semaphores, as in a container, and
// with the default Secret. The volume grows after the plugin and the passphrase are gone (B094).
func encryptedFileSystem(t *lab.T) {
	t.LoadDriver()
	s := t.Server()
	p := t.PluginUnder("unshare", "--ipc", "sh", "-c", `exec "$@" --encryption-secret-dir "$0"`, t.Dir)
	v := t.Volume(p, p, encryptedSpec("ext4", false))
	v.Secret = nil
	v.Create()
	v.Publish()
	v.NotStaged("without a key", "has no passphrase")
	if n := s.Allocated(v); n > 0 {
		t.Fatalf("a stage without a key wrote %d bytes", n)
	}
	defaultKey := keyFile(t, "passphrase", firstPhrase+"\n")
	pod := v.Up("a")
	t.Write(filepath.Join(pod, "file"), confidential)

	t.Check(os.Remove(defaultKey), "removing the key")
	p.Restart()
	v.Stage()
	before := t.Usable(pod)
	v.Expand(64 * mib)
	if grown := t.Usable(pod) - before; grown < 28*mib {
		t.Errorf("the file system grew by %d bytes", grown)
	}
	s.Restart(lab.AddrB)
	t.Expect(filepath.Join(pod, "file"), confidential)
	v.Down()

	v.Access, v.ReadOnly = csispec.VolumeCapability_AccessMode_MULTI_NODE_READER_ONLY, true
	v.Secret = map[string]string{"passphrase": secondPhrase, "previousPassphrase": firstPhrase}
	t.Expect(filepath.Join(v.Up("reader"), "file"), confidential)
	if log := p.Process().Log(); !strings.Contains(log, "passphrase not rotated") || strings.Contains(log, "Kq7") {
		t.Errorf("the log lacks the warning, or has a passphrase:\n%s", log)
	}
	if stores(t, s, confidential) {
		t.Errorf("the server's disk holds plaintext")
	}
	control := t.Volume(p, p, lab.VolumeSpec{Name: "control", Size: 16 * mib})
	t.Write(filepath.Join(control.Up("a"), "file"), confidential)
	if !stores(t, s, confidential) {
		t.Errorf("the search misses the marker of an unencrypted volume")
	}
	t.NoIOErrors()
}

// encryptedXFS: a volume grows under load, and fstrim frees space.
func encryptedXFS(t *lab.T) {
	s, p := cluster(t)
	v := t.Volume(p, p, encryptedSpec("xfs", false))
	v.FS, v.Size = "xfs", 300*mib
	pod := v.Up("a")
	l := t.Load(pod)
	l.Steady(10 * time.Second)
	v.Expand(600 * mib)
	l.Outage("the server restarts", func() { s.Restart(lab.AddrB) })
	l.Stop()
	if size := t.Usable(pod); size < 500*mib {
		t.Errorf("the file system has %d bytes", size)
	}
	t.Sh("dd", "if=/dev/zero", "of="+filepath.Join(pod, "big"), "bs=1M", "count=16", "conv=fsync")
	full := s.Allocated(v)
	t.Sh("rm", filepath.Join(pod, "big"))
	t.Eventually(30*time.Second, "fstrim frees the space", func() bool {
		t.Sh("sync", "-f", pod)
		t.Sh("fstrim", pod)
		return s.Allocated(v) < full-12*mib
	})
	t.NoIOErrors()
}

// encryptedBlock: a raw volume has the requested size and block size, grows together with its
// read-only view, passes discards on, and is unstaged without a server.
func encryptedBlock(t *lab.T) {
	s, p := cluster(t)
	v := t.Volume(p, p, encryptedSpec("raw", true))
	v.Parameters["blockSize"] = "512"
	writer, reader := v.Up("writer"), v.Target("reader")
	expectSize(t, writer, 32*mib)
	t.Sh("dd", "if=/dev/zero", "of="+writer, "bs=512", "count=1", "oflag=direct")
	t.Write(writer, confidential)
	if stores(t, s, confidential) {
		t.Errorf("the server's disk holds plaintext")
	}
	t.Check(v.TryPublishTo(t.Context(), "reader", true), "publishing read-only")
	t.Refused(lab.TryWrite(reader, "other"), "a write to the read-only target")
	v.Expand(48 * mib)
	expectSize(t, writer, 48*mib)
	expectSize(t, reader, 48*mib)
	t.Expect(reader, confidential)
	full := s.Allocated(v)
	t.Sh("blkdiscard", "--force", writer)
	t.Eventually(10*time.Second, "a discard frees space", func() bool { return s.Allocated(v) < full-mib/2 })

	release := t.Hold(strings.TrimSpace(t.Sh("sh", "-c", "echo /dev/mapper/gabion-*")))
	v.UnpublishFrom("reader")
	v.UnpublishFrom("writer")
	t.RefusedAs(v.TryUnstage(t.Context()), "unstaging an open device", lab.InUse, "still open")
	release()
	t.Settle()
	s.Kill()
	v.Unstage()
	s.Start()
	v.Block = false
	v.NotStaged("a file system over raw data", "no file system signature")
}

// foreignLUKS: the plugin leaves a user's own LUKS mapping on a plain raw volume alone (B094).
func foreignLUKS(t *lab.T) {
	_, p := cluster(t)
	v := t.Volume(p, p, lab.VolumeSpec{Name: "raw", Block: true, Size: 16 * mib, Secret: secretOf("secret")})
	pod := v.Up("a")
	t.Sh("sh", "-c", luks+"--offset 2048 "+pod)
	v.Down()
	v.Up("a")
	t.Sh("sh", "-c", "printf secret | cryptsetup open --disable-keyring --key-file - /dev/"+v.Device()+" own")
	v.Expand(32 * mib)
	expectSize(t, pod, 32*mib)
	expectSize(t, "/dev/mapper/own", 15*mib)
	t.Sh("cryptsetup", "close", "own")
}

// encryptedInterrupted kills the plugin between the steps of formatting and of a rotation. A
// snapshot keeps the passphrase of its time.
func encryptedInterrupted(t *lab.T) {
	t.LoadDriver()
	s := t.Server()
	p := t.Plugin(lab.Injectable()...)
	v := t.Volume(p, p, encryptedSpec("source", false))
	// LUKSToken needs a Vault, which a guest lacks. The tests of package luks interrupt that step.
	covered := map[string]bool{faultpoint.LUKSToken: true}
	killAt := func(point string) {
		covered[point] = true
		v.Publish()
		p.KillAt(point, v.TryStage)
		p.Start()
	}
	v.Create()
	killAt(faultpoint.LUKSFormat)
	t.Sh("dmsetup", "create", "--notable", "gabion-"+v.ID+"-"+v.Device()) // as a killed cryptsetup leaves it
	killAt(faultpoint.LUKSOpened)
	if t.Long {
		half := t.Volume(p, p, encryptedSpec("half-formatted", false))
		half.Snapshot = v.TakeSnapshot("half")
		t.Write(filepath.Join(half.Up("a"), "file"), "clone")
	}
	t.Write(filepath.Join(v.Up("a"), "file"), confidential)
	restored := t.Volume(p, p, encryptedSpec("restored", false))
	restored.Snapshot, restored.Size = v.TakeSnapshot("before"), 64*mib
	v.Down()

	v.Secret = map[string]string{"passphrase": secondPhrase, "previousPassphrase": firstPhrase}
	killAt(faultpoint.LUKSRevoke)
	for _, point := range faultpoint.LUKS {
		if !covered[point] {
			t.Errorf("the scenario does not kill the plugin at %s", point)
		}
	}
	t.Expect(filepath.Join(v.Up("a"), "file"), confidential)
	v.Down()
	if !strings.Contains(p.Process().Log(), "passphrase rotated") {
		t.Errorf("the log does not confirm the rotation")
	}
	v.Secret = secretOf(firstPhrase)
	v.Publish()
	untouched := s.Touched(v)
	v.NotStaged("with the previous passphrase", "wrong passphrase")
	if s.Touched(v) != untouched {
		t.Errorf("a stage with a wrong passphrase wrote to the volume")
	}
	pod := restored.Up("a")
	t.Expect(filepath.Join(pod, "file"), confidential)
	if size := t.Usable(pod); size < 48*mib {
		t.Errorf("the restored file system has %d bytes", size)
	}
}

// encryptedFailedDevice: a volume is staged beside its failed device, whose mapping is still open
// and disappears at the last close.
func encryptedFailedDevice(t *lab.T) {
	_, p := cluster(t)
	v := t.Volume(p, p, encryptedSpec("raw", true))
	t.Write(v.Up("a"), confidential)
	release := t.Hold("/dev/mapper/gabion-" + v.ID + "-" + v.Device())
	v.Unpublish()
	t.Eventually(time.Minute, "the revoked device fails", func() bool { return strings.Contains(v.Abnormal(), "not attached") })
	v.UnpublishFrom("a")
	t.Expect(v.Up("b"), confidential)
	if devices := v.Devices(); len(devices) != 2 {
		t.Errorf("the devices are %v, want the failed one and its replacement", devices)
	}
	release()
	t.Eventually(10*time.Second, "the failed device disappears", func() bool { return len(v.Devices()) == 1 })
}

// encryptedCLI attaches with key files, and rotates the passphrase of a mounted volume.
func encryptedCLI(t *lab.T) {
	t.LoadDriver()
	s := t.Server()
	gabion := func(args ...string) (string, error) {
		out, err := t.Try(lab.Gabion, append(args, "--server", s.Metadata(), "--node", "n1")...)
		return strings.TrimSpace(out), err
	}
	must := func(args ...string) string {
		out, err := gabion(args...)
		t.Check(err, "gabion %v", args)
		return out
	}
	first, second := keyFile(t, "first", firstPhrase), keyFile(t, "second", secondPhrase+"\n")
	s.Volume("db", "16MiB", "--encrypted")
	device, point := must("attach", "db", "--device", "--key-file", first), filepath.Join(t.Dir, "mnt")
	expectSize(t, device, 16*mib)
	t.Sh("mkfs.ext4", "-q", device)
	t.Sh("mount", "--mkdir", device, point)
	t.Write(filepath.Join(point, "file"), confidential)
	must("attach", "db", "--device", "--key-file", second, "--previous-key-file", first)
	_, err := gabion("detach", "db")
	t.Refused(err, "detaching a mounted volume", point)
	t.Sh("umount", point)
	must("detach", "db")

	beyond := t.Baseline()
	_, err = gabion("attach", "db", "--device", "--key-file", first)
	t.Refused(err, "the previous passphrase", "wrong passphrase")
	t.Clean("after a wrong passphrase", beyond)
	device = must("attach", "db", "--device", "--key-file", second)
	t.Sh("mount", "--read-only", device, point)
	t.Expect(filepath.Join(point, "file"), confidential)
	must("detach", "--give-up", device)
	t.Sh("umount", point)
	t.Eventually(10*time.Second, "the abandoned mapping disappears", func() bool { return !lab.Exists(device) })
	t.Sh("cryptsetup", "isLuks", must("attach", "db", "--device", "--ciphertext"))
	must("detach", "db")
}
