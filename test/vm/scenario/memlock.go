package scenario

import (
	"fmt"
	"regexp"
	"strings"

	"github.com/gabion-storage/gabion/test/vm/lab"
)

// memoryLock: a process locks its memory only if no limit applies, because a limit would cap its
// heap. This runs in a guest because raising the limit needs CAP_SYS_RESOURCE.
func memoryLock(t *lab.T) {
	const (
		finite    = "prlimit --memlock=8589934592" // above the address space, so mlockall would succeed
		incapable = " setpriv --bounding-set=-ipc_lock"
	)
	_, p := cluster(t)
	for _, c := range []struct {
		wrapper string
		locks   bool
	}{
		{finite, true},
		{finite + incapable, false},
		{"prlimit --memlock=unlimited" + incapable, true},
	} {
		p.Wrapper = strings.Fields(c.wrapper)
		p.Restart()
		proc := fmt.Sprintf("/proc/%d/", p.Process().PID())
		if locks := regexp.MustCompile(`VmLck:\s+[1-9]`).MatchString(lab.ReadText(proc + "status")); locks != c.locks {
			t.Errorf("%s: memory is locked: %t", c.wrapper, locks)
		}
		if regexp.MustCompile(`Max locked memory\s+0 `).MatchString(lab.ReadText(proc + "limits")) {
			t.Errorf("%s: the limit was not restored", c.wrapper)
		}
		if !c.locks && !strings.Contains(p.Process().Log(), "CAP_IPC_LOCK") {
			t.Errorf("%s: no warning names the remedy", c.wrapper)
		}
	}
}
