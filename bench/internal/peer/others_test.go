package peer

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/testkit"
)

const trialSize = 4 << 20

// directories provides temporary directories as disks.
type directories struct{ t *testing.T }

func (d directories) New(context.Context) (string, error) { return d.t.TempDir(), nil }

// startForTest starts a peer, or skips the test if the peer is not installed.
func startForTest(t *testing.T, p Peer, replicas int) Info {
	t.Helper()
	setup := Setup{Dir: t.TempDir(), Replicas: replicas, Disks: directories{t}}
	t.Cleanup(func() { testkit.Check(t, p.Stop()) })
	info, err := p.Start(t.Context(), setup)
	if _, optional := p.(*Ceph); errors.Is(err, errors.ErrUnsupported) && (optional || os.Getenv("CI") != "true") {
		t.Skip(err)
	}
	testkit.Check(t, err)
	return info
}

// runFio makes fio write or check a byte value on the whole of a volume.
func runFio(t *testing.T, v Volume, rw string, value byte) {
	t.Helper()
	testkit.Need(t, "fio")
	target := v.Target()
	cmd := exec.CommandContext(t.Context(), "fio", "-")
	cmd.Stdin = strings.NewReader(fmt.Sprintf("[trial]\nthread\n%s\nsize=%d\nrw=%s\nbs=64k\nverify=pattern\nverify_pattern=0x%02x\nverify_state_save=0\n",
		strings.Join(target.Options, "\n"), trialSize, rw, value))
	cmd.Env = append(os.Environ(), target.Env...)
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("fio: %v: %s", err, out)
	}
}

// useVolumes checks that two volumes start blank, are separate and keep their data.
func useVolumes(t *testing.T, p Peer) {
	t.Helper()
	var volumes []Volume
	for i, name := range []string{"first", "second"} {
		v, err := p.Create(t.Context(), name, trialSize)
		testkit.Check(t, err)
		runFio(t, v, "read", 0)
		runFio(t, v, "write", byte(1+i))
		volumes = append(volumes, v)
	}
	for i, v := range volumes {
		if s, ok := v.(Snapshotter); ok {
			testkit.Check(t, s.Snapshot(t.Context(), "deleted"))
			testkit.Check(t, s.Snapshot(t.Context(), "kept"))
			testkit.Check(t, s.DeleteSnapshot(t.Context(), "deleted"))
		}
		runFio(t, v, "read", byte(1+i))
		testkit.Check(t, v.Delete(t.Context()))
	}
}

func TestQemuNBD(t *testing.T) {
	var q QemuNBD
	startForTest(t, &q, 1)
	useVolumes(t, &q)
}

func TestQemuNBDKeepsDataInEveryMode(t *testing.T) {
	var q QemuNBD
	startForTest(t, &q, 1)
	for _, q.direct = range []bool{false, true} {
		v, err := q.Create(t.Context(), fmt.Sprint("direct-", q.direct), trialSize)
		testkit.Check(t, err)
		runFio(t, v, "write", 1)
		testkit.Check(t, v.(WriteThrougher).WriteThrough(t.Context()))
		_, err = v.(Router).Route(t.Context(), TCP)
		testkit.Check(t, err)
		runFio(t, v, "read", 1)
	}
}

// CI has no Ceph. Run this with: .ci/ceph go test ./bench/internal/peer -run Ceph.
func TestCeph(t *testing.T) {
	var c Ceph
	startForTest(t, &c, 3)
	useVolumes(t, &c)
	sockets, err := exec.Command("ss", "--no-header", "--listening", "--tcp", "--numeric", "--processes").Output()
	testkit.Check(t, err)
	for line := range strings.Lines(string(sockets)) {
		for _, daemon := range c.daemons {
			if strings.Contains(line, fmt.Sprintf("pid=%d,", daemon.Process.Pid)) && !strings.Contains(line, " 127.0.0.1:") {
				t.Errorf("a daemon listens outside loopback: %s", line)
			}
		}
	}
}

// loadForTest loads a description, with DIR in it replaced by a new directory. The directory's name
// would not survive a shell.
func loadForTest(t *testing.T, text string) (p *Described, dir string) {
	t.Helper()
	dir = filepath.Join(t.TempDir(), "a b&c")
	testkit.Check(t, os.Mkdir(dir, 0o700))
	file := filepath.Join(t.TempDir(), "peer.json")
	testkit.Check(t, os.WriteFile(file, []byte(strings.ReplaceAll(text, "DIR", dir)), 0o600))
	p, err := LoadDescribed(file)
	testkit.Check(t, err)
	return p, dir
}

func TestDescribedLeavesOnlyTheUsersFiles(t *testing.T) {
	p, dir := loadForTest(t, describedFiles)
	testkit.Check(t, os.WriteFile(filepath.Join(dir, "mine"), []byte("the user's"), 0o600))
	if startForTest(t, p, 1).Reused {
		t.Error("a system that creates volumes is marked as reusing one")
	}
	useVolumes(t, p)
	v, err := p.Create(t.Context(), "abandoned", trialSize)
	testkit.Check(t, err)
	testkit.Check(t, v.(Snapshotter).Snapshot(t.Context(), "too"))
	testkit.Check(t, p.Stop())
	left, err := os.ReadDir(dir)
	testkit.Check(t, err)
	if len(left) != 1 || left[0].Name() != "mine" {
		t.Errorf("the directory holds %v, not just the user's file", left)
	}
}

func TestDescribedLendsItsOnlyVolume(t *testing.T) {
	p, _ := loadForTest(t, describedVolumeOnly)
	if !startForTest(t, p, 1).Reused {
		t.Error("the existing volume passes for a blank one")
	}
	if _, err := p.Create(t.Context(), "large", trialSize+1); !errors.Is(err, errors.ErrUnsupported) {
		t.Errorf("a volume that is too large: %v", err)
	}
	for range 2 {
		v, err := p.Create(t.Context(), "only", trialSize)
		testkit.Check(t, err)
		if _, ok := v.(Snapshotter); ok {
			t.Error("the volume offers snapshots without a command for them")
		}
		if _, err := p.Create(t.Context(), "another", trialSize); !errors.Is(err, errors.ErrUnsupported) {
			t.Errorf("a second volume: %v", err)
		}
		runFio(t, v, "write", 1)
		testkit.Check(t, v.Delete(t.Context()))
	}
}

func TestDescribedWritesThroughOnlyIfToldHow(t *testing.T) {
	for text, supported := range map[string]bool{describedFiles: true, describedVolumeOnly: false} {
		p, _ := loadForTest(t, text)
		v, err := p.Create(t.Context(), "durable", trialSize)
		testkit.Check(t, err)
		before := slices.Contains(v.Target().Options, "sync=1")
		err = v.(WriteThrougher).WriteThrough(t.Context())
		after := slices.Contains(v.Target().Options, "sync=1")
		if before || after != supported || errors.Is(err, errors.ErrUnsupported) == supported {
			t.Errorf("%s: %v, with the options %v", p.Name(), err, v.Target().Options)
		}
	}
}

func TestDescribedListsEachDeviceOnce(t *testing.T) {
	node, number := filepath.Join(t.TempDir(), "node"), unix.Mkdev(240, 7) // it is never opened
	if err := unix.Mknod(node, unix.S_IFBLK, int(number)); err != nil {
		testkit.Unavailable(t, "making a device node needs root")
	}
	if got, err := deviceNumbers([]string{node, node}); err == nil || !strings.Contains(err.Error(), "twice") {
		t.Errorf("got %v, %v for a repeated device", got, err)
	}
	p, _ := loadForTest(t, strings.Replace(describedFiles, `"pids": []`, `"devices": ["`+node+`"]`, 1))
	if got := startForTest(t, p, 1).Devices; !slices.Equal(got, []uint64{number}) {
		t.Errorf("got the devices %v, want %d", got, number)
	}
}

func TestDescribedChecksTheSystemAtStart(t *testing.T) {
	for want, edit := range map[string][2]string{
		"process 4194305 is not running": {`"pids": []`, `"pids": [4194305]`}, // above the kernel's limit
		"is not a block device":          {`"pids": []`, `"devices": ["/dev/null"]`},
		`update "devices"`:               {`"pids": []`, `"devices": ["/dev/null/absent"]`},
		"each of its arguments":          {`"truncate", "--size"`, `"truncate --size"`},
	} {
		p, _ := loadForTest(t, strings.Replace(describedFiles, edit[0], edit[1], 1))
		if _, err := p.Start(t.Context(), Setup{}); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}
