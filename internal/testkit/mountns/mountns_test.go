package mountns

import (
	"bytes"
	"fmt"
	"os"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
)

func TestMain(m *testing.M) { Main(m.Run) }

func TestNamespaceIsPrivate(t *testing.T) {
	if !Private() {
		testkit.Unavailable(t, "a mount namespace needs root")
	}
	own := testkit.Must(os.Readlink("/proc/self/ns/mnt"))
	if own == testkit.Must(os.Readlink(fmt.Sprintf("/proc/%d/ns/mnt", os.Getppid()))) {
		t.Error("the tests run in their parent's namespace")
	}
	if bytes.Contains(testkit.Must(os.ReadFile("/proc/self/mountinfo")), []byte(" shared:")) {
		t.Error("mounts propagate to another namespace")
	}
}
