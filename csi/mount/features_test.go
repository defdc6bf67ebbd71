package mount_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/csi/mount"
	"github.com/gabion-storage/gabion/csi/mount/mounttest"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// A volume moves between hosts, so one host's tools must not choose features that another lacks.
func TestFeaturesDoNotDependOnTheDefaultsOfMkfs(t *testing.T) {
	l, tools, d := needHost(t), t.TempDir(), mounttest.NewDisk(t, 512*MiB)
	for name, content := range map[string]string{
		"mke2fs.conf": "[fs_types]\next4 = {\nfeatures = has_journal,extent,metadata_csum,orphan_file\n}\n",
		"mkfs.xfs": "#!/bin/sh\n" + `case "$*" in ""|*nrext64=*) ;; *) set -- -i nrext64=1 "$@"; esac; exec ` +
			testkit.Must(exec.LookPath("mkfs.xfs")) + ` "$@"`,
	} {
		testkit.Check(t, os.WriteFile(filepath.Join(tools, name), []byte(content), 0o700))
	}
	t.Setenv("MKE2FS_CONFIG", filepath.Join(tools, "mke2fs.conf"))
	t.Setenv("PATH", tools+":"+os.Getenv("PATH"))

	testkit.Check(t, l.Format(mount.Format{Device: d.Path, Type: mount.Ext4}))
	if info := mounttest.Sh(t, "dumpe2fs", "-h", d.Path); strings.Contains(info, "orphan_file") || !strings.Contains(info, "64bit") {
		t.Error(info)
	}
	testkit.Check(t, l.Format(mount.Format{Device: d.Path, Type: mount.XFS}))
	if info := mounttest.Sh(t, "xfs_db", "-r", "-c", "version", d.Path); strings.Contains(info, "NREXT64") || !strings.Contains(info, "BIGTIME") {
		t.Error(info)
	}
}
