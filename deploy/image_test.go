package deploy_test

import (
	"context"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"
)

// packaged returns the version of the image and of the files in dist.
func packaged(t *testing.T) string {
	t.Helper()
	version := os.Getenv("GABION_VERSION")
	if version == "" {
		t.Skip("`make packages` runs this test")
	}
	return version
}

// run returns the standard output of a command that must succeed.
func run(t *testing.T, line ...string) string {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Minute) // also used in cleanups
	defer cancel()
	cmd := exec.CommandContext(ctx, line[0], line[1:]...)
	var errs output
	cmd.Stderr, cmd.WaitDelay = &errs, time.Second
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("%.300q: %v\n%s%s", line, err, out, errs.String())
	}
	return strings.TrimSpace(string(out))
}

// container returns a function that runs commands in a new container of the image. The flags are
// those of `buildah run`.
func container(t *testing.T, flags ...string) func(line ...string) string {
	t.Helper()
	name := run(t, "buildah", "from", "--pull-never", os.Getenv("GABION_IMAGE"))
	t.Cleanup(func() { run(t, "buildah", "rm", name) })
	return func(line ...string) string {
		t.Helper()
		// No process outlives the PID namespace.
		return run(t, slices.Concat([]string{"unshare", "--pid", "--kill-child", "--mount-proc", "buildah", "run", "--isolation=chroot"}, flags, []string{name, "--"}, line)...)
	}
}

// calledPrograms finds the programs that the binary's sources execute.
func calledPrograms(t *testing.T) (programs []string) {
	t.Helper()
	call := regexp.MustCompile(`(?:\b(?:run|mustRun|mkfs|exec\.Command|exec\.LookPath)\(|exec\.CommandContext\(\w+, |\b(?:tool|Program): |\btool, args :?= )"([a-z][\w.-]*)"`)
	testSupport := regexp.MustCompile(`test$|/testkit\b`)
	for _, dir := range []string{"cmd", "csi", "internal", "nbd", "raft", "server"} {
		err := filepath.WalkDir(filepath.Join("..", dir), func(path string, d fs.DirEntry, err error) error {
			if err != nil || d.IsDir() || !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go") || testSupport.MatchString(filepath.Dir(path)) {
				return err
			}
			source, err := os.ReadFile(path)
			for _, m := range call.FindAllSubmatch(source, -1) {
				programs = append(programs, string(m[1]))
			}
			return err
		})
		if err != nil {
			t.Fatal(err)
		}
	}
	slices.Sort(programs)
	return slices.Compact(programs)
}

func TestPackagedImageHasEveryProgram(t *testing.T) {
	version := packaged(t)
	t.Parallel()
	in := container(t)
	if got := in("gabion", "--version"); !strings.HasPrefix(got, "gabion "+version+" (") {
		t.Errorf("the image has %q, want version %s", got, version)
	}

	programs := calledPrograms(t)
	for _, known := range []string{"blkid", "blockdev", "cryptsetup", "dmsetup", "mkfs.xfs", "xfs_growfs"} { // one of each kind of call
		if !slices.Contains(programs, known) {
			t.Errorf("the search for calls missed %s, and found %v", known, programs)
		}
	}
	programs = append(programs, "modprobe", "timeout") // the chart's calls that the next test does not reach
	// The search misses the calls that prepare block devices.
	programs = append(programs, "fstrim", "mount", "umount", "wipefs", "xfs_db")
	for _, pod := range pods(t, render(t, everything)) {
		for _, c := range slices.Concat(pod.InitContainers, pod.Containers) {
			if len(c.Command) > 0 { // not a sidecar
				programs = append(programs, c.Command[0])
			}
		}
	}
	t.Log(programs)
	// Not all know --help. A missing program or library gives exit code 127.
	const each = `for p; do out=$(env "$p" --help 2>&1) || (($? < 126)) || echo "$p: $out"; done`
	if missing := in(append([]string{"bash", "-c", each, "bash"}, programs...)...); missing != "" {
		t.Error(missing)
	}

	in("test", "-s", "/etc/ssl/certs/ca-certificates.crt") // for backups to S3 over HTTPS

	// These tools also need their configuration files and ciphers.
	in("bash", "-euc", `cd /tmp; truncate -s 320M ext4 xfs luks
		mkfs.ext4 -q ext4; e2fsck -p ext4; truncate -s 400M ext4; resize2fs ext4; mkfs.xfs -q xfs
		echo secret | cryptsetup luksFormat --batch-mode --pbkdf-force-iterations 4 --pbkdf-memory 32 --key-file - luks`)
	if got := in("blkid", "-p", "-s", "TYPE", "-o", "value", "/tmp/ext4", "/tmp/xfs", "/tmp/luks"); got != "ext4\nxfs\ncrypto_LUKS" {
		t.Errorf("blkid finds %q", got)
	}
}

// The chart's start script and probes bring up two servers in the image.
func TestPackagedImageRunsTheChartsScripts(t *testing.T) {
	packaged(t)
	t.Parallel()
	c, all := pods(t, render(t, ""))["StatefulSet/gabion-server"].Containers[0], set(t, 2)
	in := container(t, "--env=SERVERS="+all[0].address+":7400", "--env=MEMBERS=gabion-server-0.gabion-server "+all[1].address,
		"--env=GABION_SERVER="+all[0].address+":7400", "--env=NODE_NAME=n1", "--env=POD_IP="+all[1].address)
	log := in("bash", "-euc", `exec 2>&1
		start() { mkdir -p /$1/disks/a; POD_NAME=gabion-server-$1 DIRECTORY=/$1 `+shellQuoted(c.Command)+` --node n$1 --listen $2 --insecure; }
		start 0 $0 & start 1 $1 &
		until `+shellQuoted(c.StartupProbe.Exec.Command)+`; do ((SECONDS < 90)); sleep 1; done
		`+shellQuoted(c.ReadinessProbe.Exec.Command), all[0].address, all[1].address)
	if !strings.Contains(log, "node n1 is ready") || strings.Contains(log, "command not found") {
		t.Error(log)
	}
}

func shellQuoted(words []string) (line string) {
	for _, w := range words {
		line += " '" + strings.ReplaceAll(w, "'", `'\''`) + "'"
	}
	return line
}
