package mount

import (
	"testing"

	"github.com/gabion-storage/gabion/internal/mountinfo"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// The kernel escapes what would break its lines into fields; paths are compared as they are.
func TestEntryOfAnOddPath(t *testing.T) {
	const line = `7 3 43:2 /a\040b /pods/x\040y\134040 ro,noatime - ext4 /dev/nbd2 rw,emergency_ro,errors=remount-ro`
	e := entry(testkit.Must(mountinfo.Parse(line))[0])
	want := Entry{ID: 7, Parent: 3, Number: Number{43, 2}, Root: "/a b", Point: `/pods/x y\040`, Type: "ext4", Source: "/dev/nbd2", ReadOnly: true, SuperReadOnly: true, StopsOnError: true}
	if e != want {
		t.Errorf("%+v, want %+v", e, want)
	}
}
