package daemon

import (
	"fmt"
	"os"
	"os/exec"
	"testing"
)

// The process re-executes itself once, and keeps its other runtime settings.
func TestStayAwake(t *testing.T) {
	cmd := exec.Command(os.Args[0])
	cmd.Env = append(os.Environ(), "GABION_TEST_AWAKE=1", "GODEBUG=madvdontneed=1")
	said, err := cmd.Output()
	pid := fmt.Sprintf("pid %d\n", cmd.Process.Pid)
	if want := pid + pid + "<nil> madvdontneed=1," + awake + "\n"; err != nil || string(said) != want {
		t.Errorf("it said %q, %v", said, err)
	}
}
