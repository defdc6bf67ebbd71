package cluster_test

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// images is a server, and a volume "v" whose content is mostly zeros.
type images struct {
	s       *cluster.Server
	content []byte
}

func newImages(t *testing.T, s *cluster.Server) images {
	r, seed := images{s, make([]byte, 32*mib+4096)}, seeded(t).Uint64()
	copy(r.content[12345:], noise(seed, 0, mib))
	copy(r.content[32*mib:], noise(seed, 1, 100))
	cli(t, s, "volume", "import", "v", imageFile(t, r.content[:32*mib+100])) // it is padded to a whole block
	return r
}

func TestImagesAndBackupsOfAVolume(t *testing.T) {
	t.Parallel()
	r := newImages(t, reflinkServer(t, 1024*mib))
	inOrder(t, []step{
		{"export", r.export}, {"formatting", r.formatting}, {"encrypted", r.encrypted}, {"block device", r.blockDevice},
		{"lost base", r.lostBase}, {"concurrent backups", r.concurrentBackups},
	})
}

func (r images) export(t *testing.T) {
	dir := tempDir(t)
	file := filepath.Join(dir, "v.img")
	useVolume(t, r.s, "v", func(*client.Client) { cli(t, r.s, "volume", "export", "v", file) })
	sameBytes(t, "the image", bytesOfFile(t, file), r.content)
	if n := used(t, dir); n > 2*mib {
		t.Errorf("the image takes %d bytes", n)
	}
	mentions(t, cliRefuses(t, r.s, 1, "volume", "export", "v", file), "--force")
	cli(t, r.s, "snapshot", "create", "v", "mine")
	testkit.Check(t, os.WriteFile(file, noise(1, 0, 40*mib), 0o600))
	cli(t, r.s, "volume", "export", "mine", file, "--force")
	sameBytes(t, "the image", bytesOfFile(t, file), r.content)
	if kept := snapshotNames(t, r.s, "v"); !slices.Equal(kept, []string{"mine"}) {
		t.Errorf("the snapshots are %v", kept)
	}
}

// formatting asks for permission to run mkfs, as the node plugin does.
func (r images) formatting(t *testing.T) {
	cli(t, r.s, "volume", "import", "blank", imageFile(t, make([]byte, mib)))
	service := api(t, r.s)
	for name, want := range map[string]error{"blank": nil, "v": block.ErrPrecondition} {
		ref := &metapb.VolumeRef{Name: name}
		a, err := service.Attach(t.Context(), &metapb.AttachRequest{Volume: ref, Node: "k1", RecordsFormat: true})
		testkit.Check(t, err)
		_, err = service.SetFormat(t.Context(), &metapb.SetFormatRequest{Volume: ref, AttachmentId: a.GetAttachment().GetId(), Format: metapb.Volume_STARTED})
		if err = metapb.FromStatus(err); !errors.Is(err, want) {
			t.Errorf("formatting %s: got %v, want %v", name, err, want)
		}
		_, err = service.Detach(t.Context(), &metapb.DetachRequest{Volume: ref})
		testkit.Check(t, err)
	}
}

func (r images) encrypted(t *testing.T) {
	mentions(t, cliRefuses(t, r.s, 1, "volume", "import", "secret", imageFile(t, r.content), "--encrypted"), "LUKS2")
	container := slices.Clone(r.content)
	copy(container, "LUKS\xba\xbe\x00\x02")
	cli(t, r.s, "volume", "import", "secret", imageFile(t, container), "--encrypted", "--block-size", "512")
	v, _ := directoryVault(t)
	b := v.create(t, r.s, "secret")
	mentions(t, cliRefuses(t, r.s, 1, v.command("restore", b.ID, "copy", "--size", "1MiB")...), "at least")
	mentions(t, cliRefuses(t, r.s, 1, v.command("restore", b.ID, "copy", "--block-size", "4096")...), "block size 512")
	mentions(t, cliRefuses(t, r.s, 1, v.command("restore", b.ID, "copy", "--encrypted=false")...), "encryption")
	mentions(t, cli(t, r.s, v.command("restore", b.ID, "copy", "--size", "20MiB", "-o", "json")...), `"encrypted": true`, `"block_size": 512`)
	sameBytes(t, "the larger volume", bytesOf(t, r.s, "copy", "--ciphertext"), append(container, make([]byte, 36*mib-len(container))...))
}

func (r images) blockDevice(t *testing.T) {
	testkit.Need(t, "losetup")
	old := noise(2, 0, 40*mib)
	out, err := exec.Command("losetup", "--find", "--show", imageFile(t, old)).Output()
	testkit.Check(t, err)
	device := strings.TrimSpace(string(out))
	defer system(t, "losetup", "--detach", device)
	mentions(t, cliRefuses(t, r.s, 1, "volume", "export", "v", device), "--force")
	cli(t, r.s, "volume", "export", "v", device, "--force")
	want := slices.Concat(r.content, old[len(r.content):])
	sameBytes(t, "the device", bytesOfFile(t, device), want)
	cli(t, r.s, "volume", "import", "device", device)
	sameBytes(t, "the volume", bytesOf(t, r.s, "device"), want)
}

func (r images) lostBase(t *testing.T) {
	v, _ := directoryVault(t)
	cli(t, r.s, "volume", "create", "changing", "--from", "v")
	cli(t, r.s, "snapshot", "create", "changing", "unchanged")
	v.create(t, r.s, "unchanged")
	cli(t, r.s, "snapshot", "delete", "unchanged")
	useVolume(t, r.s, "changing", func(c *client.Client) { testkit.Check(t, c.Trim(0, mib)) })
	cli(t, r.s, "volume", "resize", "changing", "--size", "40MiB")
	cli(t, r.s, v.command("restore", v.create(t, r.s, "changing").ID, "changed")...)
	sameBytes(t, "the restored volume", bytesOf(t, r.s, "changed"), bytesOf(t, r.s, "changing"))
}

func (r images) concurrentBackups(t *testing.T) {
	v, _ := directoryVault(t)
	first := v.create(t, r.s, "mine")
	if again := v.create(t, r.s, "mine"); again.ID != first.ID {
		t.Errorf("one snapshot has the backups %s and %s", first.ID, again.ID)
	}
	var running []<-chan error
	for range 3 {
		running = append(running, inBackground(t.Context(), r.s, v.command("create", "v")))
	}
	cli(t, r.s, v.command("delete", first.ID)...)
	for _, ended := range running {
		testkit.Check(t, <-ended)
	}
	v.create(t, r.s, "v")
	for _, b := range v.list(t, r.s) {
		if b.State == "finished" {
			file := filepath.Join(tempDir(t), "image")
			cli(t, r.s, v.command("restore", b.ID, "--file", file)...)
			sameBytes(t, "backup "+b.ID, bytesOfFile(t, file), r.content)
		}
	}
	if kept := snapshotNames(t, r.s, "v"); !slices.Equal(kept, []string{"mine"}) {
		t.Errorf("the snapshots are %v, want only the user's", kept)
	}
}

func TestSnapshotsWithoutReflink(t *testing.T) {
	t.Parallel()
	s := layout(t, cluster.Options{Disks: []string{rig.Mount(t, "ext4", 2*rig.SmallestXFS)}, Flags: []string{"--extent-size", "4MiB", "--default-replicas", "1"}})
	ready(t, s)
	r, file := newImages(t, s), filepath.Join(tempDir(t), "v.img")
	v, _ := directoryVault(t)
	cli(t, s, "snapshot", "create", "v", "first")
	trimmed := append(make([]byte, mib), r.content[mib:]...)
	useVolume(t, s, "v", func(c *client.Client) {
		cli(t, s, "volume", "export", "v", file)
		v.create(t, s, "v")
		testkit.Check(t, c.Trim(0, mib))
		cli(t, s, v.command("restore", v.create(t, s, "v").ID, "restored")...)
	})
	sameBytes(t, "the image", bytesOfFile(t, file), r.content)
	sameBytes(t, "the restored volume", bytesOf(t, s, "restored"), trimmed)

	cli(t, s, "volume", "create", "then", "--from", "first")
	cli(t, s, "volume", "create", "now", "--from", "v")
	cli(t, s, "snapshot", "revert", "v", "first", "--yes", "v")
	for name, want := range map[string][]byte{"then": r.content, "now": trimmed, "v": r.content} {
		sameBytes(t, "volume "+name, bytesOf(t, s, name), want)
	}
}
