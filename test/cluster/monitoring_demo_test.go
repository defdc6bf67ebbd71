package cluster_test

import (
	"io"
	"net/http"
	"os"
	"os/exec"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
)

func TestDemoKeepsTheWebPageRunning(t *testing.T) {
	t.Parallel()
	dir, err := os.MkdirTemp("", "keep") // the path of t.TempDir is too long for a UNIX socket
	testkit.Check(t, err)
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	demo := exec.Command(gabionPath, "demo", "--keep", "--write", "8MiB")
	demo.Env = append(os.Environ(), "TMPDIR="+dir, "GABION_CREDENTIALS=/of/another/cluster")
	out, err := demo.CombinedOutput()
	stop := regexp.MustCompile(`Stop them with: kill ([0-9 ]+);`).FindSubmatch(out)
	if err != nil || stop == nil {
		t.Fatalf("%v:\n%s", err, out)
	}
	kill := func() {
		for field := range strings.FieldsSeq(string(stop[1])) {
			if pid, err := strconv.Atoi(field); err == nil {
				_ = syscall.Kill(pid, syscall.SIGKILL)
			}
		}
		stop[1] = nil
	}
	defer kill()

	url := string(regexp.MustCompile(`http://127\.0\.0\.1:\d+/\w+/`).Find(out))
	volumes := func() (string, error) {
		r, err := http.Get(url + "api/volumes")
		if err != nil {
			return "", err
		}
		defer r.Body.Close()
		body, err := io.ReadAll(r.Body)
		return string(body), err
	}
	if body, err := volumes(); !strings.Contains(body, `"name":"tour"`) {
		t.Fatalf("the page at %q lists %q: %v", url, body, err)
	}
	kill()
	testkit.Eventually(t, time.Minute, "the printed kill command stops the page", func() bool { _, err := volumes(); return err != nil })
}
