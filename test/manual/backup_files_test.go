package manual

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
)

// TestGettingAFileFromABackup backs up a mounted file system, whose journal has the only record of the file.
func TestGettingAFileFromABackup(t *testing.T) {
	testkit.Need(t, "nbdfuse", "qemu-nbd", "mkfs.ext4")
	c, dir := startWithVolume(t)
	source := filepath.Join(dir, "source")
	if err := loopdisk.Mount(source+".img", source, "ext4", 64<<20); err != nil {
		testkit.Unavailable(t, "this test needs ext4 on a loop device, which needs root: "+err.Error())
	}
	t.Cleanup(func() { loopdisk.Unmount(source) })
	writeNoise(t, filepath.Join(source, "orders.csv"), 3<<20, 2)
	run(t, dir, `sync source/orders.csv
		head -c 32 /dev/urandom | base64 >backup.key
		gabion volume delete db
		gabion volume import db source.img
		gabion backup create db --target ./backups --init --key-file backup.key`)
	for _, s := range c.Servers {
		s.Kill()
	}

	blocks := captures(codeBlock, read(t, "docs/backups/files.md"))
	attach := parseSteps(t, blocks[:1])[0]
	t.Cleanup(func() { try(dir, "umount files; umount --lazy fuse") })
	run(t, dir, strings.ReplaceAll(attach.command, "/mnt/", "./")+` >uri &
		trap "kill $!; wait" EXIT
		`+until("test -s uri")+"URI=$(cat uri)\n"+blocks[1]+"wait $!; cmp orders.csv source/orders.csv")
	if uri := string(testkit.Must(os.ReadFile(filepath.Join(dir, "uri")))); !slices.Equal(stableWords(uri), stableWords(attach.output)) {
		t.Errorf("the command printed %s", uri)
	}
}
