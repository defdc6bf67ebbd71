package interop

import (
	"encoding/json"
	"path/filepath"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// nbdkit's nbd plugin proxies between Gabion and nbdinfo or nbdcopy, so their results show how the
// plugin interpreted Gabion's replies.
func TestNBDKitPlugin(t *testing.T) {
	testkit.Need(t, "nbdkit", "nbdinfo", "nbdcopy")
	v := newVolume(t, "160MiB")
	through := func(command string) string {
		return run(t, "nbdkit", "--exit-with-parent", "--unix", "-", "nbd", "uri="+v.Socket, "--run", command)
	}
	direct := nbdinfo(t, v.Socket).Exports[0]
	var info exportInfo
	testkit.Check(t, json.Unmarshal([]byte(through(`nbdinfo --json "$uri"`)), &info))
	e := info.Exports[0]
	if e.Size != direct.Size || e.ReadOnly || !e.CanFlush || !e.CanFUA || !e.CanTrim || !e.CanZero || !e.MultiConn {
		t.Errorf("through nbdkit: %+v, directly: %+v", e, direct)
	}
	source := sparseFile(t, 160<<20)
	back := filepath.Join(t.TempDir(), "back.raw")
	through(`nbdcopy "` + source + `" "$uri"`)
	through(`nbdcopy "$uri" "` + back + `"`)
	sameFile(t, source, back)
	if n := allocated(t, v.image()); n > allocated(t, source)+4<<20 {
		t.Errorf("the volume uses %d bytes of a source of %d", n, allocated(t, source))
	}
}
