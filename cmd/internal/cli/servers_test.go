package cli

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// serversFile returns the path of the user's file, which does not exist yet.
func serversFile(t *testing.T) string {
	t.Setenv("XDG_CONFIG_HOME", t.TempDir())
	dir := filepath.Join(os.Getenv("XDG_CONFIG_HOME"), "gabion")
	testkit.Check(t, os.Mkdir(dir, 0o700))
	return filepath.Join(dir, "servers")
}

func TestServersComeFromFlagThenEnvironmentThenFile(t *testing.T) {
	cluster := func(node string) string { return (&fakeService{nodes: []*metapb.Node{{Name: node}}}).serve(t) }
	reaches := func(want string, flags ...string) {
		t.Helper()
		if _, out, errs := gabion(t, append(flags, "node", "list")...); !strings.Contains(out, want) {
			t.Errorf("want %s, got\n%s%s", want, out, errs)
		}
	}
	os.WriteFile(serversFile(t), []byte("# production\n"+cluster("of-file")+"\n"), 0o600)
	reaches("of-file")
	t.Setenv("GABION_SERVER", cluster("of-environment"))
	reaches("of-environment")
	reaches("of-flag", "--server", cluster("of-flag"))
}

// The default server may belong to another cluster.
func TestUnusableServersFileStopsOnlyCommandsThatConnect(t *testing.T) {
	write := func(content string) func(string) error {
		return func(path string) error { return os.WriteFile(path, []byte(content), 0o600) }
	}
	for says, create := range map[string]func(path string) error{
		"it lists no server":         write("# none\n"),
		"line 2 must list servers":   write("127.0.0.1:1\nkey=secret\n"),
		"no metadata server listens": write("127.0.0.1:1"),
		"no such file":               func(path string) error { return os.Symlink("gone", path) },
		"is a directory":             func(path string) error { return os.Mkdir(path, 0o700) },
	} {
		path := serversFile(t)
		testkit.Check(t, create(path))
		for _, line := range []string{"status", "credentials renew"} {
			code, _, errs := gabion(t, append(strings.Fields(line), "--timeout=200ms")...)
			if code != 1 || !strings.Contains(errs, path) || !strings.Contains(errs, says) || strings.Contains(errs, "secret") {
				t.Errorf("%s: exit %d, %swant %s", line, code, errs, says)
			}
		}
		if code, _, errs := gabion(t, "version"); code != 0 {
			t.Errorf("version: exit %d, %s", code, errs)
		}
	}
}
