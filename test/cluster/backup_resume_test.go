package cluster_test

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// Under these rate limits, slowSize takes long enough for a checkpoint and a kill. That of a load is
// lifted afterwards; that of a snapshot cannot be.
const slowly, slowReads, slowSize = "--throughput=5MiB", "--throughput=8MiB", 48 * mib

// interruptions is a server with a volume "source", its content as a file, and a backup of it.
type interruptions struct {
	s       *cluster.Server
	content []byte
	image   string
	vault   vault
	backup  savedBackup
}

func TestInterruptedTransfersResume(t *testing.T) {
	t.Parallel()
	r := &interruptions{s: reflinkServer(t, 2048*mib), content: noise(seeded(t).Uint64(), 0, slowSize)}
	r.image = imageFile(t, r.content)
	r.vault, _ = directoryVault(t)
	cli(t, r.s, "volume", "import", "source", r.image)
	r.backup = r.vault.create(t, r.s, "source")
	// They mostly wait for their rate limits, so they run at once whatever -parallel allows.
	done := make(chan bool)
	steps := []step{
		{"backup", r.killedBackup}, {"lost base", r.killedAndBaseDeleted}, {"export", r.killedExport}, {"second loader", r.secondLoader},
		{"pipe", r.killedPipe},
		{"restore", func(t *testing.T) { r.killedLoad(t, "restored", r.vault.command("restore", r.backup.ID, "restored")) }},
		{"import", func(t *testing.T) { r.killedLoad(t, "imported", []string{"volume", "import", "imported", r.image}) }},
	}
	for _, s := range steps {
		go func() { done <- t.Run(s.name, s.do) }()
	}
	for range steps {
		<-done
	}
	t.Run("server", r.killedServer)
}

// notOffered checks that no client can use a volume, and that the listings say why.
func notOffered(t *testing.T, s *cluster.Server, name string) {
	t.Helper()
	for _, args := range [][]string{
		{"attach", name}, {"attach", name, "--read-only"}, {"snapshot", "create", name, name + "-snapshot"}, {"volume", "resize", name, "--size", "1GiB"},
		{"volume", "create", name + "-clone", "--from", name}, {"volume", "export", name, filepath.Join(tempDir(t), "image")},
	} {
		mentions(t, cliRefuses(t, s, 1, args...), "incomplete")
	}
	mentions(t, cliRefuses(t, s, 1, "volume", "release", name), "let it finish")
	mentions(t, cli(t, s, "volume", "show", name), "not ready")
	status, _ := s.CLI(t.Context(), "status", "--all") // concurrent loads share one cause
	mentions(t, status, "volume "+name, "not ready")
}

func (r *interruptions) unlimit(t *testing.T, name string) {
	t.Helper()
	cli(t, r.s, "volume", "set", name, "--throughput", "0")
}

func (r *interruptions) killedLoad(t *testing.T, name string, command []string) {
	killWhen(t, r.s, append(command, slowly), partlyLoaded(t, r.s, name))
	notOffered(t, r.s, name)
	mentions(t, cli(t, r.s, "volume", "list"), "(loading)")
	r.unlimit(t, name)
	other := imageFile(t, make([]byte, slowSize))
	mentions(t, cliRefuses(t, r.s, 1, "volume", "import", name, other), "origin")
	mentions(t, cliRefuses(t, r.s, 1, "volume", "create", name, "--size", fmt.Sprint(slowSize)), "origin")

	mentions(t, diagnostics(t, r.s, command), "resuming")
	sameBytes(t, name, bytesOf(t, r.s, name), r.content)

	// One more repetition leaves newer data alone.
	useVolume(t, r.s, name, func(c *client.Client) { testkit.Check(t, c.Trim(0, mib)) })
	mentions(t, cliRefuses(t, r.s, 1, command...), "differs")
	sameBytes(t, name, bytesOf(t, r.s, name)[:mib], make([]byte, mib))
}

func (r *interruptions) killedPipe(t *testing.T) {
	importer := func(flags ...string) *exec.Cmd {
		args := []string{"volume", "import", "piped", "-", "--size", fmt.Sprint(slowSize), "--server", r.s.MetadataAddress()}
		cmd := exec.CommandContext(t.Context(), r.s.Binary, append(args, flags...)...)
		cmd.Stdin = bytes.NewReader(r.content)
		return cmd
	}
	first := importer(slowly)
	testkit.Check(t, first.Start())
	testkit.Eventually(t, time.Minute, "the loader makes progress", partlyLoaded(t, r.s, "piped"))
	testkit.Check(t, first.Process.Kill())
	mentions(t, fmt.Sprint(first.Wait()), "killed")
	refusal, err := importer().CombinedOutput()
	mentions(t, fmt.Sprint(string(refusal), err), "may still be running", "exit status 1")
	asAdvised(t, r.s, string(refusal), "volume delete")
	testkit.Check(t, importer().Run())
	sameBytes(t, "the volume", bytesOf(t, r.s, "piped"), r.content)
}

func (r *interruptions) secondLoader(t *testing.T) {
	command := []string{"volume", "import", "contested", r.image, slowly}
	first := inBackground(t.Context(), r.s, command)
	testkit.Eventually(t, time.Minute, "the first loader makes progress", partlyLoaded(t, r.s, "contested"))
	second := inBackground(t.Context(), r.s, command)
	mentions(t, fmt.Sprint(<-first), "taken over")
	r.unlimit(t, "contested")
	testkit.Check(t, <-second)
	sameBytes(t, "the volume", bytesOf(t, r.s, "contested"), r.content)
}

// killedServer loses the server, and with it perhaps unflushed data, while an import runs.
func (r *interruptions) killedServer(t *testing.T) {
	ended := inBackground(t.Context(), r.s, []string{"volume", "import", "crashed", r.image, slowly, "--durability", "flush"})
	testkit.Eventually(t, time.Minute, "the loader makes progress", partlyLoaded(t, r.s, "crashed"))
	r.s.Kill()
	remount(t, r.s.Disks[0])
	ready(t, r.s)
	r.unlimit(t, "crashed")
	testkit.Check(t, <-ended)
	t.Logf("the cache epoch is %d", show(t, r.s, "crashed").CacheEpoch)
	sameBytes(t, "the volume", bytesOf(t, r.s, "crashed"), r.content)
}

// slowClone returns a volume that reads slowly, and so do its snapshots.
func (r *interruptions) slowClone(t *testing.T, name string) {
	t.Helper()
	cli(t, r.s, "volume", "create", name, "--from", "source")
	cli(t, r.s, "volume", "set", name, slowReads)
}

func (r *interruptions) killedBackup(t *testing.T) {
	r.slowClone(t, "saved")
	cli(t, r.s, "snapshot", "create", "saved", "backup-of-my-own")
	v, dir := directoryVault(t)
	killWhen(t, r.s, v.command("create", "saved"), func() bool { return used(t, dir) > 26*mib })
	killed := v.list(t, r.s)[0]
	mentions(t, cliRefuses(t, r.s, 1, v.command("restore", killed.ID, "from-unfinished")...), "unfinished")

	newer := slices.Clone(r.content)
	clear(newer[:mib])
	useVolume(t, r.s, "saved", func(c *client.Client) { testkit.Check(t, c.Trim(0, mib)) })
	last := v.create(t, r.s, "saved")
	list := v.list(t, r.s)
	if len(list) != 2 || list[0].ID != killed.ID || list[0].State != "finished" || last.Read > 2*mib {
		t.Fatalf("want backup %s finished, and a small one after it: %+v", killed.ID, list)
	}
	for id, want := range map[string][]byte{killed.ID: r.content, last.ID: newer} {
		file := filepath.Join(tempDir(t), "image")
		cli(t, r.s, v.command("restore", id, "--file", file)...)
		sameBytes(t, "backup "+id, bytesOfFile(t, file), want)
	}
	if kept := snapshotNames(t, r.s, "saved"); !slices.Equal(kept, []string{"backup-of-my-own"}) {
		t.Errorf("the snapshots are %v", kept)
	}
}

// killedAndBaseDeleted resumes an incremental backup whose changes can no longer be listed.
func (r *interruptions) killedAndBaseDeleted(t *testing.T) {
	cli(t, r.s, "volume", "create", "rebased", "--from", "source")
	v, dir := directoryVault(t)
	cli(t, r.s, "snapshot", "create", "rebased", "rebased-base")
	base, want := v.create(t, r.s, "rebased-base"), noise(1, 0, slowSize)
	clear(want[slowSize-mib:]) // the base has data here
	useVolume(t, r.s, "rebased", func(c *client.Client) {
		_, err := c.WriteAt(want[:slowSize-mib], 0)
		testkit.Check(t, errors.Join(err, c.Trim(slowSize-mib, mib)))
	})
	cli(t, r.s, "volume", "set", "rebased", slowReads)
	killWhen(t, r.s, v.command("create", "rebased"), func() bool { return used(t, dir) > slowSize+26*mib })
	cli(t, r.s, "snapshot", "delete", base.SnapshotName)
	file := filepath.Join(tempDir(t), "image")
	cli(t, r.s, v.command("restore", v.create(t, r.s, "rebased").ID, "--file", file)...)
	sameBytes(t, "the backup", bytesOfFile(t, file), want)
}

func (r *interruptions) killedExport(t *testing.T) {
	r.slowClone(t, "exported")
	file := filepath.Join(tempDir(t), "image")
	command := []string{"volume", "export", "exported", file}
	killWhen(t, r.s, command, func() bool {
		offset := make([]byte, 8) // at the start of the record after the image
		if partial, err := os.Open(file + ".gabion-partial"); err == nil {
			_, _ = partial.ReadAt(offset, slowSize) // zeros until there is a record
			testkit.Check(t, partial.Close())
		}
		return slices.Max(offset) > 0
	})
	if _, err := os.Stat(file); !os.IsNotExist(err) {
		t.Fatalf("a partial image has its final name: %v", err)
	}
	// The first change is in the part that is written, and the second is beyond it.
	want := slices.Concat(make([]byte, mib), noise(1, 0, 4096), r.content[mib+4096:slowSize-mib], make([]byte, mib))
	useVolume(t, r.s, "exported", func(c *client.Client) {
		testkit.Check(t, errors.Join(c.Trim(0, mib), c.WriteDurable(want[mib:][:4096], mib), c.Trim(slowSize-mib, mib)))
	})
	mentions(t, diagnostics(t, r.s, command), "resuming")
	sameBytes(t, "the image", bytesOfFile(t, file), want)
	if kept := snapshotNames(t, r.s, "exported"); len(kept) > 0 {
		t.Errorf("the export left the snapshots %v", kept)
	}
}

func TestDamagedBackupIsNotOffered(t *testing.T) {
	t.Parallel()
	s, content := reflinkServer(t, 2*rig.SmallestXFS), noise(seeded(t).Uint64(), 0, 8*mib)
	v, dir := directoryVault(t)
	cli(t, s, "volume", "import", "source", imageFile(t, content))
	b := v.create(t, s, "source")
	path := largestFile(t, dir)
	object, err := filepath.Rel(dir, path)
	testkit.Check(t, err)
	intact := bytesOfFile(t, path)
	flipped := slices.Clone(intact)
	flipped[len(flipped)/2] ^= 1
	for _, damage := range []func() error{func() error { return os.WriteFile(path, flipped, 0o600) }, func() error { return os.Remove(path) }} {
		testkit.Check(t, damage())
		mentions(t, cliRefuses(t, s, 1, v.command("restore", b.ID, "restored")...), object, "incomplete")
		notOffered(t, s, "restored")
		mentions(t, cli(t, s, "volume", "show", "restored"), object)

		files := tempDir(t)
		mentions(t, cliRefuses(t, s, 1, v.command("restore", b.ID, "--file", filepath.Join(files, "image"))...), object)
		if _, err := os.Stat(filepath.Join(files, "image")); !os.IsNotExist(err) {
			t.Errorf("a partial image has its final name: %v", err)
		}
		out, err := s.CLI(t.Context(), v.command("verify", b.ID, "-o", "json")...)
		var report struct {
			Intact bool
			Damage []struct{ Object string }
		}
		if testkit.Check(t, json.Unmarshal([]byte(out), &report)); cluster.ExitCode(err) != 1 || report.Intact || len(report.Damage) != 1 || report.Damage[0].Object != object {
			t.Errorf("verify: %v: %s", err, out)
		}
	}
	testkit.Check(t, os.WriteFile(path, intact, 0o600))
	cli(t, s, v.command("restore", b.ID, "restored")...)
	sameBytes(t, "the volume from the repaired backup", bytesOf(t, s, "restored"), content)
	asAdvised(t, s, cliRefuses(t, s, 2, "volume", "restore"), "backup restore", "ID="+b.ID, "NAME=advised", "TARGET="+dir)
	sameBytes(t, "the volume restored as advised", bytesOf(t, s, "advised"), content)
}
