package manual

import (
	"context"
	"fmt"
	"net/url"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/daemon"
	"github.com/gabion-storage/gabion/internal/testkit"
)

const tourPage = "docs/getting-started.md"

// The test replaces the tour's directory and NBD address with its own.
const (
	tourDir     = "/tmp/g"
	tourAddress = "127.0.0.1:10809"
)

// step is one command of the tour, with the output that the page shows for it.
type step struct{ command, output string }

func parseTour(t *testing.T, page string) []step {
	t.Helper()
	_, section, _ := strings.Cut(page, "\n## A tour by hand\n")
	section, _, _ = strings.Cut(section, "\n## ")
	return parseSteps(t, captures(codeBlock, section))
}

// parseSteps splits code blocks at their prompts.
func parseSteps(t *testing.T, blocks []string) []step {
	t.Helper()
	var steps []step
	for line := range strings.Lines(strings.Join(blocks, "")) {
		if command, ok := strings.CutPrefix(line, "$ "); ok {
			steps = append(steps, step{command: strings.TrimSpace(command)})
		} else if len(steps) > 0 {
			steps[len(steps)-1].output += line
		} else {
			t.Fatalf("the page shows output before its first command: %s", line)
		}
	}
	return steps
}

// shell prepares a bash script. Cancelling ctx kills the script and its children.
func shell(ctx context.Context, script string) *exec.Cmd {
	cmd := exec.CommandContext(ctx, "bash", "-c", script)
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
	cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
	return cmd
}

// runSteps runs the steps in one shell, so that variables carry over, and checks each one's output
// and exit code. A step must succeed unless the page shows an error of gabion for it.
func runSteps(ctx context.Context, t *testing.T, steps []step) {
	t.Helper()
	var script strings.Builder
	for _, s := range steps {
		fmt.Fprintf(&script, "%s\nprintf '[exit %%d]\\0' $?\n", s.command)
	}
	out, err := shell(ctx, script.String()).CombinedOutput()
	results := strings.Split(string(out), "\x00")
	if err != nil || len(results) != len(steps)+1 {
		t.Fatalf("the shell ran %d of %d steps: %v\n%s", len(results)-1, len(steps), err, out)
	}
	for i, s := range steps {
		want := s.output + "[exit 0]"
		if strings.HasPrefix(s.output, "gabion: ") {
			want = s.output + "[exit 1]"
		}
		if !regexp.MustCompile("^" + elided(want) + "$").MatchString(results[i]) {
			t.Errorf("$ %s\n%s\n%s shows:\n%s", s.command, results[i], tourPage, want)
		}
	}
}

// startServer runs the tour's server command and waits until the server is ready. The returned
// function stops it as Ctrl-C does.
func startServer(ctx context.Context, t *testing.T, command string) (stop func()) {
	t.Helper()
	var log strings.Builder
	server := shell(ctx, "exec "+command)
	server.Stdout, server.Stderr = &log, &log
	testkit.Check(t, server.Start())
	exited := make(chan error, 1)
	go func() { exited <- server.Wait() }()
	for shell(ctx, "gabion node ready n1").Run() != nil {
		select {
		case err := <-exited:
			t.Fatalf("the server exited before it was ready: %v\n%s", err, &log)
		case <-time.After(50 * time.Millisecond):
		}
	}
	return func() {
		server.Process.Signal(os.Interrupt)
		if err := <-exited; err != nil {
			t.Errorf("the server did not stop cleanly: %v", err)
		}
		if t.Failed() {
			t.Logf("server log:\n%s", &log)
		}
	}
}

// installPrograms puts the binary under test on PATH, and checks for the tour's other programs.
func installPrograms(t *testing.T) {
	t.Helper()
	testkit.Need(t, "qemu-img", "nbdinfo")
	installGabion(t)
}

func TestTour(t *testing.T) {
	installPrograms(t)
	ports, err := daemon.FreePorts(5)
	testkit.Check(t, err)
	portFlags := fmt.Sprintf(" --metadata-port %d --nbd-port %d --raft-port %d --replica-port %d --http-port %d",
		ports[0], ports[1], ports[2], ports[3], ports[4])
	t.Setenv("GABION_SERVER", fmt.Sprintf("127.0.0.1:%d", ports[0]))
	t.Setenv("LC_ALL", "C")
	t.Setenv("XDG_CONFIG_HOME", t.TempDir())
	dir := t.TempDir()
	steps := parseTour(t, strings.NewReplacer(
		tourDir, dir,
		url.QueryEscape(tourDir), url.QueryEscape(dir),
		tourAddress, fmt.Sprintf("127.0.0.1:%d", ports[1]),
	).Replace(read(t, tourPage)))
	server := slices.IndexFunc(steps, func(s step) bool { return strings.HasPrefix(s.command, "gabion server ") })
	if server < 0 || server == len(steps)-1 {
		t.Fatalf("%s has no tour that starts a server and then uses it", tourPage)
	}

	ctx, cancel := context.WithTimeout(t.Context(), 3*time.Minute)
	defer cancel()
	runSteps(ctx, t, steps[:server])
	stop := startServer(ctx, t, steps[server].command+portFlags)
	defer stop()
	runSteps(ctx, t, steps[server+1:])
}
