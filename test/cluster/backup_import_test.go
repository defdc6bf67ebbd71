package cluster_test

import (
	"bytes"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/cluster"
)

// imports is a server, and a directory with images from the usual tools.
type imports struct {
	s   *cluster.Server
	dir string
}

func TestImportOfRealImages(t *testing.T) {
	t.Parallel()
	for _, tool := range []string{"qemu-img", "mkfs.ext4", "mkfs.xfs", "cryptsetup", "xz", "zstd", "bzip2"} {
		testkit.Need(t, tool)
	}
	r := imports{layout(t, cluster.Options{Flags: []string{"--extent-size", "4MiB", "--default-replicas", "1"}}), tempDir(t)}
	ready(t, r.s)
	system(t, "sh", "-ec", `cd "$0"
		mkfs.ext4 -q -b 1024 small.raw 6M; mkfs.ext4 -q -b 4096 large.raw 6M
		truncate -s 300M xfs.raw; mkfs.xfs -q -s size=512 xfs.raw
		truncate -s 17M luks.raw
		printf key | cryptsetup luksFormat -q luks.raw --key-file - --pbkdf pbkdf2 --pbkdf-force-iterations 1000 --sector-size 512 --luks2-keyslots-size 1M
		qemu-img convert -O vpc -o subformat=fixed small.raw fixed.vhd; qemu-img convert -O qcow2 small.raw disk.qcow2
		qemu-img convert -O vmdk -o subformat=monolithicFlat small.raw disk.vmdk; tar cf disk.ova small.raw
		gzip -k small.raw disk.ova; xz -k -0 small.raw fixed.vhd; zstd -q small.raw disk.qcow2; bzip2 -k small.raw`, r.dir)
	inOrder(t, []step{
		{"containers", r.containers}, {"sectors", r.sectors}, {"compression", r.compression}, {"pipes", r.pipes},
		{"truncation", r.truncation}, {"block device", r.blockDevice},
	})
}

func (r imports) path(name string) string { return filepath.Join(r.dir, name) }

// run imports with the given standard input, and returns all output.
func (r imports) run(t *testing.T, code int, stdin []byte, args ...string) string {
	t.Helper()
	command := exec.CommandContext(t.Context(), r.s.Binary, append([]string{"volume", "import", "--server", r.s.MetadataAddress()}, args...)...)
	command.Dir, command.Stdin = r.dir, bytes.NewReader(stdin)
	out, _ := command.CombinedOutput()
	if got := command.ProcessState.ExitCode(); got != code {
		t.Fatalf("import %s: exit code %d, want %d: %s", strings.Join(args, " "), got, code, out)
	}
	return string(out)
}

func (r imports) containers(t *testing.T) {
	for name, format := range map[string]string{
		"fixed.vhd": "fixed VHD", "fixed.vhd.xz": "fixed VHD", "disk.qcow2.zst": "qcow2", "disk.vmdk": "VMDK", "disk.ova": "OVA", "disk.ova.gz": "OVA",
	} {
		mentions(t, r.run(t, 1, nil, "container", name), format, "--raw")
	}
	r.run(t, 0, nil, "container", "small.raw.gz", "--raw")
	if !bytes.HasPrefix(bytesOf(t, r.s, "container"), bytesOfFile(t, r.path("small.raw.gz"))) {
		t.Error("--raw changed the bytes")
	}
}

func (r imports) sectors(t *testing.T) {
	for name, evidence := range map[string]string{"small.raw": "ext", "xfs.raw": "XFS", "luks.raw": "LUKS"} {
		mentions(t, r.run(t, 0, nil, name, name, "-o", "json"), `"block_size": 512`, "its "+evidence)
	}
	mentions(t, r.run(t, 0, nil, "large", "large.raw", "-o", "json"), `"block_size": 4096`)
	mentions(t, r.run(t, 0, nil, "forced", "small.raw", "--block-size", "4096"), "warning", "--block-size 512")
	// Release 113c3df8 chose 4096 by itself, and its command must still find its volume.
	mentions(t, r.run(t, 0, nil, "forced", "small.raw"), "warning", "already loaded")
}

func (r imports) compression(t *testing.T) {
	for _, name := range []string{"small.raw.gz", "small.raw.xz", "small.raw.zst", "small.raw.bz2"} {
		whole := bytesOfFile(t, r.path(name))
		testkit.Check(t, os.WriteFile(r.path(name), whole[:len(whole)-3], 0o600))
		mentions(t, r.run(t, 1, nil, name, name), "truncated")
		testkit.Check(t, os.WriteFile(r.path(name), whole, 0o600))
		mentions(t, r.run(t, 0, nil, name, name, "-o", "json"), `"block_size": 512`)
		sameBytes(t, name, bytesOf(t, r.s, name), bytesOfFile(t, r.path("small.raw")))
	}
}

func (r imports) pipes(t *testing.T) {
	image, compressed := bytesOfFile(t, r.path("small.raw")), bytesOfFile(t, r.path("small.raw.gz"))
	mentions(t, r.run(t, 1, image, "piped", "-"), "--size")
	mentions(t, r.run(t, 1, noise(1, 0, 5*mib), "piped", "-", "--size", "6MiB"), "ended after")
	mentions(t, cliRefuses(t, r.s, 1, "attach", "piped"), "incomplete")
	mentions(t, r.run(t, 1, compressed, "piped", "-", "--size", "8MiB"), "ended after")
	mentions(t, cliRefuses(t, r.s, 1, "attach", "piped"), "incomplete")
	mentions(t, r.run(t, 1, compressed[:len(compressed)-3], "piped", "-", "--size", "8MiB"), "starts again", "truncated")
	mentions(t, cliRefuses(t, r.s, 1, "attach", "piped"), "incomplete")
	mentions(t, r.run(t, 0, image, "piped", "-", "--size", "6MiB"), "starts again")
	mentions(t, r.run(t, 1, noise(1, 0, 6*mib), "piped", "-", "--size", "6MiB"), "already imported")
	sameBytes(t, "the volume", bytesOf(t, r.s, "piped"), image)
}

func (r imports) truncation(t *testing.T) {
	system(t, "sh", "-ec", `cd "$0"; head -c 4M large.raw >cut.raw; gzip -k cut.raw`, r.dir)
	const lengths = "has 4194304 bytes, but its ext file system needs 6291456"
	for _, name := range []string{"cut.raw", "cut.raw.gz"} {
		mentions(t, r.run(t, 1, nil, "cut", name), lengths, "--raw")
		mentions(t, cliRefuses(t, r.s, 1, "volume", "show", "cut"), "not found")
	}
	mentions(t, r.run(t, 1, nil, "cut.gz", "cut.raw.gz", "--size", "6MiB"), lengths)
	mentions(t, cliRefuses(t, r.s, 1, "attach", "cut.gz"), "incomplete")
	r.run(t, 0, nil, "cut", "cut.raw", "--raw", "--size", "6MiB")
	sameBytes(t, "the volume", bytesOf(t, r.s, "cut"), append(bytesOfFile(t, r.path("cut.raw")), make([]byte, 2*mib)...))
	mentions(t, r.run(t, 0, noise(1, 0, mib), "unknown", "-", "--size", "1MiB", "-o", "json"), "no partition table or file system", `"block_size": 512`)
}

func (r imports) blockDevice(t *testing.T) {
	testkit.Need(t, "losetup")
	device := strings.TrimSpace(system(t, "losetup", "--find", "--show", r.path("large.raw")))
	defer system(t, "losetup", "--detach", device)
	mentions(t, r.run(t, 0, nil, "device", device, "-o", "json"), `"block_size": 512`, "its device")
	mentions(t, r.run(t, 1, nil, "device", device), "already imported")
}
