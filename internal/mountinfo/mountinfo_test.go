package mountinfo

import (
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
)

func TestMountWithoutSourceHidesNoOther(t *testing.T) {
	path := filepath.Join(t.TempDir(), "mountinfo")
	table := "90 22 0:41 / /a rw - tmpfs  rw,size=4k\n91 22 43:0 / /b rw - ext4 /dev/nbd0 rw\n"
	testkit.Check(t, os.WriteFile(path, []byte(table), 0o600))
	mounts, err := Read(path)
	if err != nil || len(mounts) != 2 || mounts[0].Source != "none" || mounts[1].Source != "/dev/nbd0" {
		t.Fatalf("got %+v, %v", mounts, err)
	}
}

func TestUnusualFields(t *testing.T) {
	long := "lowerdir=" + strings.Repeat("x", 1<<16)
	got, err := Parse(`7 3 43:2 /a\040-\040b /x\134040y ro,noatime shared:1 master:2 - ext4 s\011t ` +
		`rw,context="s0:c1,c2",` + long + "\n")
	want := []Mount{{
		ID: 7, Parent: 3, Major: 43, Minor: 2, Root: "/a - b", Point: "/x\\040y", Options: []string{"ro", "noatime"},
		Type: "ext4", Source: "s\tt", SuperOptions: []string{"rw", `context="s0:c1,c2"`, long},
	}}
	if err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("got %.200s, %v", fmt.Sprint(got), err)
	}
}

func TestMalformedLineIsReported(t *testing.T) {
	for _, line := range []string{"broken", "1 2 3:4 / /a rw - xfs", "1 2 3:4 / - xfs a rw", "1 2 3 / /a rw - xfs a rw"} {
		if mounts, err := Parse(line + "\n1 2 3:4 / /b rw - xfs b rw\n"); err == nil || len(mounts) != 1 {
			t.Errorf("%s: got %+v, %v", line, mounts, err)
		}
	}
}
