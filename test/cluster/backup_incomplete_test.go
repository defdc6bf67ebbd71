package cluster_test

import (
	"bytes"
	"encoding/json"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/advice"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/test/cluster"
)

// missingRange is an entry of `missing` in JSON.
type missingRange struct{ Offset, Length int }

// without returns content with zeros in the range.
func (r missingRange) without(content []byte) []byte {
	content = bytes.Clone(content)
	clear(content[r.Offset:][:r.Length])
	return content
}

// failsSaying runs a command that must exit with 1 and print the words.
func failsSaying(t *testing.T, s *cluster.Server, words string, args ...string) {
	t.Helper()
	if out, err := s.CLI(t.Context(), args...); cluster.ExitCode(err) != 1 || !strings.Contains(out+err.Error(), words) {
		t.Fatalf("gabion %s: want exit code 1 and %q, got %v: %s", strings.Join(args, " "), words, err, out)
	}
}

// savesAllBut expects a command to fail and name --allow-incomplete, and with that flag to name
// one range. It returns the id of the result.
func savesAllBut(t *testing.T, s *cluster.Server, want missingRange, args ...string) string {
	t.Helper()
	failsSaying(t, s, "--allow-incomplete", args...)
	out, failure := s.CLI(t.Context(), append(args, "--allow-incomplete", "-o", "json")...)
	var result struct {
		ID      string
		Missing []missingRange
	}
	if json.Unmarshal([]byte(out), &result) != nil || cluster.ExitCode(failure) != 1 || !slices.Equal(result.Missing, []missingRange{want}) {
		t.Fatalf("gabion %s: want exit code 1 and %v, got %v: %s", strings.Join(args, " "), want, failure, out)
	}
	return result.ID
}

func TestDamageCostsOnlyTheDamagedRanges(t *testing.T) {
	t.Parallel()
	s, content := reflinkServer(t, 512*mib), noise(1, 0, 4*mib)
	v, dir := directoryVault(t)
	file := filepath.Join(tempDir(t), "db.img")
	cli(t, s, "volume", "import", "db", imageFile(t, content), "--block-size", "512")
	scrubVolume(t, s, "db")
	images, err := filepath.Glob(s.Disks[0] + "/volumes/*/head.img")
	testkit.Check(t, err)
	lost := missingRange{2*mib + 2*checksumBlock, checksumBlock}
	f, err := os.OpenFile(images[0], os.O_WRONLY, 0)
	testkit.Check(t, err)
	_, err = f.WriteAt(page('X'), int64(lost.Offset))
	testkit.Check(t, errors.Join(err, f.Sync(), f.Close()))

	// A volume with a lost block.
	savesAllBut(t, s, lost, "volume", "export", "db", file)
	sameBytes(t, "the export", bytesOfFile(t, file+".incomplete"), lost.without(content))
	failsSaying(t, s, "--force", "volume", "export", "db", file, "--allow-incomplete")
	id := savesAllBut(t, s, lost, v.command("create", "db")...)
	saved, left := v.list(t, s), snapshotNames(t, s, "db") // the flag also finished the failed backup
	if len(saved) != 2 || saved[0].State != "incomplete" || saved[1].State != "incomplete" || len(left) > 0 {
		t.Fatalf("the backups are %+v, and the snapshots %v", saved, left)
	}
	failsSaying(t, s, "was lost before the backup", v.command("verify", id)...)
	suggested := advice.Find(cliRefuses(t, s, 1, v.command("restore", id, "part")...), "backup restore")
	mentions(t, cliRefuses(t, s, 1, advice.Complete(suggested, "NAME=advised")...), "volume advised")
	sameBytes(t, "the volume restored as advised", bytesOf(t, s, "advised"), lost.without(content))
	savesAllBut(t, s, lost, v.command("restore", id, "part")...)
	sameBytes(t, "the restored volume", bytesOf(t, s, "part"), lost.without(content))

	// The healed volume, after a backup that failed.
	failsSaying(t, s, "--allow-incomplete", v.command("create", "db")...)
	copy(content[lost.Offset:], page('h')) // the original content could heal that backup's snapshot too
	useVolume(t, s, "db", func(c *client.Client) {
		testkit.Check(t, c.WriteDurable(content[lost.Offset:][:lost.Length], int64(lost.Offset)))
	})
	for _, b := range saved {
		cli(t, s, v.command("delete", b.ID)...)
	}
	id = v.create(t, s, "db").ID
	if list, left := v.list(t, s), snapshotNames(t, s, "db"); len(list) != 1 || len(left) > 0 {
		t.Fatalf("the backups are %+v, and the snapshots %v", list, left)
	}
	if out := cli(t, s, v.command("restore", id, "--file", file, "--allow-incomplete", "--force")...); !strings.Contains(out, "block size 512") {
		t.Errorf("the restore printed %q", out)
	}
	sameBytes(t, "the healed backup", bytesOfFile(t, file), content)

	// A backup with a damaged chunk.
	testkit.Check(t, os.Truncate(largestFile(t, dir), 5000))
	var report struct{ Damage []missingRange }
	out, _ := s.CLI(t.Context(), v.command("verify", id, "-o", "json")...) // it exits with 1
	testkit.Check(t, json.Unmarshal([]byte(out), &report))
	chunk := report.Damage[0]
	savesAllBut(t, s, chunk, v.command("restore", id, "--file", file+"2")...)
	sameBytes(t, "the restored image", bytesOfFile(t, file+"2.incomplete"), chunk.without(content))
	savesAllBut(t, s, chunk, v.command("restore", id, "rest")...)
	failsSaying(t, s, "was restored without some ranges", v.command("restore", id, "rest")...)
	sameBytes(t, "the restored volume", bytesOf(t, s, "rest"), chunk.without(content))
	if left, _ := filepath.Glob(file + "*"); len(left) != 3 {
		t.Errorf("the files are %v", left)
	}
}
