package image

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// A trace must not be applied to older files that were restored after the kill. The file system is
// real, because it reuses inodes and has times.
func TestFilesRestoredAfterAKillIgnoreTheShadow(t *testing.T) {
	const untouched = "true"
	for _, restore := range []string{
		untouched,
		"rm -r disk/volumes && cp -a bak disk/volumes",
		"cp -a bak/. disk/volumes",
		"for f in bak/*/head.*; do cp -a $f new && mv new disk/volumes/${f#bak/}; done",
	} {
		t.Run(strings.Fields(restore)[0], func(t *testing.T) {
			root, c, memory := t.TempDir(), labConfig(), vfstest.NewMem()
			c.Path, c.InstanceFile = filepath.Join(root, "disk"), filepath.Join(root, "disk.json")
			shell := func(script string) {
				cmd := exec.CommandContext(t.Context(), "sh", "-c", script)
				cmd.Dir = root
				testkit.Check(t, cmd.Run())
			}
			open := func() *Disk {
				return openDisk(t, withMemory{vfs.OS{}, memory.SharedMemory}, func(to *Config) { *to = c })
			}
			testkit.Check(t, os.Mkdir(c.Path, 0o700))
			testkit.Must(Init(vfs.OS{}, c.Path, labCluster, c.Geometry))
			d := open()
			if d.where.Reusable {
				t.Skip("this file system gets no shadow")
			}
			i := summedImage(t, d, volA, block.ExtentsPerGroup*extent)
			testkit.Check(t, do(i, put(1, 0, fill(1, grain))))
			testkit.Check(t, i.SetDescription(Description{ID: volA, Name: "renamed", Version: 2}))
			shell("cp -a disk/volumes bak")
			testkit.Check(t, do(i, put(2, 0, fill(2, grain))))
			memory = memory.Backup() // as a kill leaves it
			testkit.Check(t, errors.Join(d.place(volA).WhileClosed(false, func() error { return nil }), d.Close()))
			shell(restore)
			i = getImage(t, open(), volA)
			testkit.Check(t, i.SetChecksums(true))
			if restore == untouched {
				hasCondition(t, i, 0, block.Good)
			} else {
				hasCondition(t, i, 0, block.Suspect)
			}
		})
	}
}
