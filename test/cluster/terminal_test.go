package cluster_test

import (
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// typeAt runs a command on a terminal, types keys once it has shown a text, and returns its exit code.
func typeAt(t *testing.T, s *cluster.Server, shown, keys string, args ...string) int {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), timeout)
	defer cancel()
	screen, program := testkit.Terminal(t, 100, 24)
	mode := func() unix.Termios { return *testkit.Must(unix.IoctlGetTermios(int(screen.Fd()), unix.TCGETS)) }
	before := mode()
	cmd := exec.CommandContext(ctx, gabionPath, append(args, "--server", s.MetadataAddress())...)
	cmd.Env = append(os.Environ(), "TERM=xterm", "XDG_CONFIG_HOME="+tempDir(t))
	cmd.Stdin, cmd.Stdout, cmd.Stderr = program, program, program
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true, Setctty: true}
	testkit.Check(t, cmd.Start())
	testkit.Check(t, program.Close())
	for seen := new(strings.Builder); !strings.Contains(seen.String(), shown); {
		if _, err := io.CopyN(seen, screen, 1); err != nil {
			t.Fatalf("%v ended (%v) without showing %q: %s", args, cmd.Wait(), shown, seen)
		}
	}
	testkit.Must(screen.WriteString(keys))
	_, _ = io.Copy(io.Discard, screen) // ends with EIO when the program exits
	_ = cmd.Wait()
	if mode() != before {
		t.Errorf("%v has changed the terminal's mode", args)
	}
	return cmd.ProcessState.ExitCode()
}

func TestTopQuitsOnAKey(t *testing.T) {
	s := rig.Start(t, rig.Spec{Servers: 1}).Servers[0]
	for _, keys := range []string{"xq", "\x03"} {
		if code := typeAt(t, s, "R-IOPS", keys, "top"); code != 0 {
			t.Errorf("after %q, the exit code is %d", keys, code)
		}
	}
}

// Two clusters share their target "default", so no command needs --target.
func TestDeletionOfAnotherClustersBackup(t *testing.T) {
	dir := tempDir(t)
	targets := filepath.Join(dir, "targets.yaml")
	testkit.Check(t, os.WriteFile(targets, fmt.Appendf(nil, "targets: {default: {url: %s/backups, init: true, min-age: 0}}\n", dir), 0o600))
	spec := rig.Spec{Servers: 1, Flags: []string{"--backup-targets", targets}}
	owner, other := rig.Start(t, spec).Servers[0], rig.Start(t, spec).Servers[0]
	cli(t, owner, "volume", "create", "v", "--size", "1MiB", "--replicas", "1")
	backUp := func() (id string) { return strings.Fields(cli(t, owner, "backup", "create", "v"))[1] }

	id := backUp()
	if code := typeAt(t, other, "another cluster", "no\n", "backup", "delete", id); code != 1 {
		t.Errorf("after a wrong answer, the exit code is %d", code)
	}
	mentions(t, cli(t, other, "backup", "list"), id, "CLUSTER")
	typeAt(t, other, "another cluster", id+"\n", "backup", "delete", id)
	id = backUp()
	typeAt(t, other, "is deleted", "", "backup", "delete", id, "--yes", id)
	typeAt(t, owner, "is deleted", "", "backup", "delete", backUp())
	if list := cli(t, other, "backup", "list"); strings.Contains(list, "finished") {
		t.Errorf("backups remain:\n%s", list)
	}
}
