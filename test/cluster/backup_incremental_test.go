package cluster_test

import (
	"bytes"
	cryptorand "crypto/rand"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// After 1 % of a full volume is rewritten in pieces of 1 MiB, a backup reads and uploads at most 3 %.
func TestBackupReadsOnlyChanges(t *testing.T) {
	t.Parallel()
	pieces := int64(scaled(200, 4096))
	size, random := pieces*mib, seeded(t)
	s := reflinkServer(t, 2*size+rig.SmallestXFS)
	v, dir := directoryVault(t)
	cli(t, s, "volume", "create", "v", "--size", fmt.Sprint(size), "--durability", "flush")
	// The first content is compressible, which keeps the test fast. The rewritten pieces are not.
	useVolume(t, s, "v", func(c *client.Client) {
		for off := int64(0); off < size; off += mib {
			_, err := c.WriteAt(bytes.Repeat(noise(1, off, 4096), mib/4096), off)
			testkit.Check(t, err)
		}
	})
	if first := v.create(t, s, "v"); first.Read != size {
		t.Errorf("the first backup read %d of %d bytes", first.Read, size)
	}
	rewritten := random.Perm(int(pieces))[:(pieces+99)/100]
	useVolume(t, s, "v", func(c *client.Client) {
		for _, piece := range rewritten {
			_, err := c.WriteAt(noise(2, int64(piece), mib), int64(piece)*mib)
			testkit.Check(t, err)
		}
	})

	stored, readBefore := used(t, dir), diskReads(t, s)
	b := v.create(t, s, "v")
	for what, n := range map[string]int64{
		"the backup read": b.Read, "the backup uploaded": b.Uploaded, "the target grew by": used(t, dir) - stored, "the server read": diskReads(t, s) - readBefore,
	} {
		t.Logf("%s %d bytes, %.2f %%", what, n, 100*float64(n)/float64(size))
		if n > size*3/100 {
			t.Errorf("%s more than 3 %% of the volume", what)
		}
	}
	file := filepath.Join(tempDir(t), "v.img")
	cli(t, s, v.command("restore", b.ID, "--file", file)...)
	image, err := os.Open(file)
	testkit.Check(t, err)
	defer image.Close()
	useVolume(t, s, "v", func(c *client.Client) {
		got, want := make([]byte, mib), make([]byte, mib)
		for off := int64(0); off < size; off += mib {
			_, err := c.ReadAt(want, off)
			testkit.Check(t, err)
			_, err = image.ReadAt(got, off)
			testkit.Check(t, err)
			sameBytes(t, fmt.Sprint("the piece at ", off), got, want)
		}
	})
}

// An hour of a database rewrites 2.3 % of its pages, all over the volume.
func TestBackupOfScatteredPages(t *testing.T) {
	t.Parallel()
	const page = 8 << 10
	size, random := int64(scaled(32, 320))*mib, seeded(t)
	s := reflinkServer(t, 2*size+rig.SmallestXFS)
	v, dir := directoryVault(t)
	cli(t, s, "volume", "create", "v", "--size", fmt.Sprint(size), "--durability", "flush")
	want := noise(1, 0, int(size))
	write := func(length int64, offsets ...int64) {
		useVolume(t, s, "v", func(c *client.Client) {
			for _, off := range offsets {
				testkit.Must(c.WriteAt(want[off:off+length], off))
			}
		})
	}
	var chunks []int64
	for off := int64(0); off < size; off += mib {
		chunks = append(chunks, off)
	}
	write(mib, chunks...)
	b := v.create(t, s, "v")
	for hour := range 3 {
		var pages []int64
		for _, n := range random.Perm(int(size / page))[:size/page*23/1000] {
			pages = append(pages, int64(n)*page)
			_, _ = cryptorand.Read(want[n*page:][:page])
		}
		write(page, pages...)
		stored, changed := used(t, dir), int64(len(pages))*page
		b = v.create(t, s, "v")
		grown := used(t, dir) - stored
		if t.Logf("hour %d: %d bytes changed, %d were read, and the target grew by %d", hour, changed, b.Read, grown); b.Read != changed || grown > changed*5/4 {
			t.Fail()
		}
	}
	file := filepath.Join(tempDir(t), "v.img")
	cli(t, s, v.command("restore", b.ID, "--file", file)...)
	sameBytes(t, "the restored image", bytesOfFile(t, file), want)
}

// diskReads returns how many bytes a server has read from storage.
func diskReads(t *testing.T, s *cluster.Server) int64 {
	t.Helper()
	n, err := strconv.ParseInt(string(regexp.MustCompile(`read_bytes: (\d+)`).FindSubmatch(bytesOfFile(t, fmt.Sprintf("/proc/%d/io", s.PID())))[1]), 10, 64)
	testkit.Check(t, err)
	return n
}

// Every chunk of a 40 GiB volume holds other data, so the backup's index is as large as it can be.
// Each has only 32 KiB of it, which spares the disk.
func TestBackupMemoryIsBounded(t *testing.T) {
	if !soak {
		t.Skip("set GABION_SOAK=1")
	}
	const size, tail, limit = 40 << 30, 32 << 10, 256 * mib
	s := reflinkServer(t, 3*size)
	v, _ := directoryVault(t)
	cli(t, s, "volume", "create", "v", "--size", fmt.Sprint(size), "--durability", "flush")
	var b savedBackup
	measure := func(args ...string) []byte {
		out, peak := peakMemory(t, s, v.command(args...))
		t.Logf("backup %s: at most %d MiB of memory", args[0], peak/mib)
		if peak > limit {
			t.Errorf("that is more than %d MiB", limit/mib)
		}
		return out
	}
	for round, step := range []int64{mib, 100 * mib} {
		useVolume(t, s, "v", func(c *client.Client) {
			for end := int64(mib); end <= size; end += step {
				_, err := c.WriteAt(noise(uint64(round), end, tail), end-tail)
				testkit.Check(t, err)
			}
		})
		testkit.Check(t, json.Unmarshal(measure("create", "v", "-o", "json"), &b))
		t.Logf("it read %d MiB", b.Read/mib)
	}
	measure("verify", b.ID)
	measure("restore", b.ID, "restored", "--durability", "flush")
	measure("delete", b.ID)
}

// peakMemory runs a command, and returns its output and the most resident memory that it was seen to
// have. The kernel's own figure would include that of the test process, from before the exec.
func peakMemory(t *testing.T, s *cluster.Server, args []string) (output []byte, peak int64) {
	t.Helper()
	var out bytes.Buffer
	cmd := exec.CommandContext(t.Context(), s.Binary, append(args, "--server", s.MetadataAddress())...)
	cmd.Stdout, cmd.Stderr = &out, t.Output()
	testkit.Check(t, cmd.Start())
	ended := make(chan error, 1)
	go func() { ended <- cmd.Wait() }()
	testkit.Eventually(t, time.Hour, "the command ends", func() bool {
		now, _ := cluster.RSS(cmd.Process.Pid) // it may have just ended
		peak = max(peak, now)
		return len(ended) > 0
	})
	testkit.Check(t, <-ended)
	return out.Bytes(), peak
}
