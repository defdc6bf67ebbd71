package tool

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
)

func shell(c Command, script string) Command {
	c.Program, c.Args = "sh", []string{"-c", script}
	return c
}

func pipe(t *testing.T) (r, w *os.File) {
	t.Helper()
	r, w, err := os.Pipe()
	testkit.Check(t, err)
	t.Cleanup(func() { r.Close(); w.Close() })
	testkit.Check(t, r.SetReadDeadline(time.Now().Add(30*time.Second)))
	return r, w
}

// With this variable, the test binary is the parent in TestParentDeath.
const parentVariable = "GABION_TEST_DIES_WITH_PARENT"

func TestMain(m *testing.M) {
	if dies := os.Getenv(parentVariable); dies != "" {
		c := Command{DiesWithParent: dies == "true", Files: []*os.File{os.Stdin, os.Stdout}}
		shell(c, "echo >&4; read line <&3; printf survived >&4").Run()
		return
	}
	m.Run()
}

func TestOptions(t *testing.T) {
	t.Setenv("LC_ALL", "POSIX")
	t.Setenv("INHERITED", "yes")
	const leadsGroup = `set -- $(cat /proc/$$/stat); echo $(($1 == $5))`
	for _, c := range []struct {
		command                Command
		script, stdout, stderr string
	}{
		{Command{}, "echo a; echo b >&2", "a\n", "b\n"},
		{Command{MergeOutput: true}, "echo a; echo b >&2", "", "a\nb\n"},
		{Command{Env: []string{"ADDED=1"}}, "echo $LC_ALL $INHERITED $ADDED", "C yes 1\n", ""},
		{Command{Stdin: []byte("input")}, "cat", "input", ""},
		{Command{}, leadsGroup, "0\n", ""},
		{Command{OwnGroup: true}, leadsGroup, "1\n", ""},
	} {
		out, err := shell(c.command, c.script).Run()
		if err != nil || string(out.Stdout) != c.stdout || out.Stderr != c.stderr {
			t.Errorf("%+v: got %q, %v", c, out, err)
		}
	}
}

func TestExitCode(t *testing.T) {
	for script, want := range map[string]string{"true": "0 true", "exit 3": "3 true", "kill -9 $$": "0 false"} {
		_, err := shell(Command{}, script).Run()
		if got := fmt.Sprint(ExitCode(err)); got != want {
			t.Errorf("%s: got %s, want %s", script, got, want)
		}
	}
	_, err := Command{Program: "gabion-no-such-program"}.Run()
	if _, exited := ExitCode(err); exited || !errors.Is(err, exec.ErrNotFound) {
		t.Errorf("a missing program: %v", err)
	}
}

func TestLongMessagesKeepBothEnds(t *testing.T) {
	out := testkit.Must(shell(Command{}, "seq 50000 >&2").Run()).Stderr
	if len(out) != 2*keptBytes || !strings.HasPrefix(out, "1\n2\n") || !strings.HasSuffix(out, "\n50000\n") {
		t.Errorf("got %d bytes: %.20q", len(out), out)
	}
}

// A background process keeps the output open, as a program that cannot be killed would.
func TestCancellationKillsWithoutWaiting(t *testing.T) {
	blocked, _ := pipe(t)
	alive, aliveWriter := pipe(t)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	done := make(chan error, 1)
	go func() {
		c := Command{Files: []*os.File{blocked, aliveWriter}}
		_, err := shell(c, "cat <&3 4>&- & echo >&4; wait").RunContext(ctx)
		done <- err
	}()
	testkit.Must(alive.Read(make([]byte, 1)))
	cancel()
	testkit.Eventually(t, 30*time.Second, "RunContext returns", func() bool { return len(done) > 0 })
	if err := <-done; !errors.Is(err, context.Canceled) {
		t.Errorf("got %v", err)
	}
	aliveWriter.Close()
	if _, err := io.ReadAll(alive); err != nil {
		t.Errorf("the program still runs: %v", err)
	}
}

func TestParentDeath(t *testing.T) {
	for dies, want := range map[string]string{"true": "", "false": "survived"} {
		stdin, resume := pipe(t)
		output, stdout := pipe(t)
		parent := exec.CommandContext(t.Context(), "/proc/self/exe")
		parent.Env, parent.Stdin, parent.Stdout = append(os.Environ(), parentVariable+"="+dies), stdin, stdout
		testkit.Check(t, parent.Start())
		stdout.Close()
		testkit.Must(output.Read(make([]byte, 1)))
		testkit.Check(t, parent.Process.Kill())
		parent.Wait()
		resume.Close()
		if got, err := io.ReadAll(output); err != nil || string(got) != want {
			t.Errorf("DiesWithParent %s: got %q, %v", dies, got, err)
		}
	}
}
