package cli

import (
	"context"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const aBackupID = "1a2b3c4d-0123456789abcdef"

// timedArguments has the arguments that a command needs to reach the server. FILE does not exist.
var timedArguments = map[string]string{
	"attach": "db", "detach": "db", "support-bundle": "FILE", "metadata backup": "FILE", "top": "--once",
	"backup attach": "db --target cluster://t", "backup create": "db --target cluster://t", "backup list": "--target cluster://t", "backup verify": aBackupID + " --target cluster://t",
	"backup delete": aBackupID + " --target cluster://t", "backup restore": aBackupID + " db --target cluster://t",
	"credentials create": "admin:a --file FILE", "credentials revoke": "admin:a", "tls set": "--certificate-lifetime 30d",
	"disk add": "n1 /d", "disk set": "n1:/d --type ssd", "rebalance limit": "none", "recovery accept-loss": "db",
	"snapshot create": "db s", "snapshot diff": "s", "snapshot revert": "db s", "standby create": "s --source db --target t",
	"volume create": "db --size 1GiB", "volume resize": "db --size 1GiB", "volume set": "db --replicas 2",
	"volume assign": "db shop/orders", "volume export": "db FILE", "volume import": "db IMAGE", "snapshot group create": "g db", "backup policy set": "--schedule @daily",
}

// untimed lists the commands that need no server, or that wait for one until they are stopped.
var untimed = []string{"server", "csi", "attachd", "demo", "doctor", "version", "completion", "ui", "rescue", "metadata recover", "disk prepare", "disk keeper", "disk hold", "disk forget"}

// timedLines returns a command line for each command that --timeout limits.
func timedLines(t *testing.T) (lines []string) {
	eachCommand(func(cmd *cobra.Command) {
		path := strings.TrimPrefix(cmd.CommandPath(), "gabion ")
		if cmd.HasSubCommands() && path != "rebalance" || slices.Contains(untimed, path) || slices.Contains(untimed, cmd.Parent().Name()) {
			return
		}
		args, listed := timedArguments[path]
		if !listed && cmd.ValidateArgs(nil) != nil {
			args = "n1"
		}
		dir := t.TempDir()
		os.WriteFile(filepath.Join(dir, "image"), make([]byte, 4096), 0o600)
		lines = append(lines, path+" "+strings.NewReplacer("FILE", filepath.Join(dir, "new"), "IMAGE", filepath.Join(dir, "image")).Replace(args))
	})
	return append(lines, "events --after 1", "events --disk n1:/d", "node ready n1 --for 1m", "status --check")
}

// timesOut runs all lines at once, and requires one of the error codes.
func timesOut(t *testing.T, server string, lines []string, codes ...string) {
	var running sync.WaitGroup
	for _, line := range lines {
		running.Go(func() {
			exit, _, errs := gabion(t, append(strings.Fields(line), "--server", server, "--timeout=1s", "-ojson")...)
			hasCode := func(code string) bool { return strings.Contains(errs, `{"code":"`+code+`"`) }
			if exit != 1 || !slices.ContainsFunc(codes, hasCode) || !strings.Contains(errs, "--timeout") {
				t.Errorf("%s: exit %d, %s", line, exit, errs)
			}
		})
	}
	running.Wait()
}

func listen(t *testing.T) net.Listener {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	testkit.Check(t, err)
	t.Cleanup(func() { l.Close() })
	return l
}

// serveAll starts a server that answers every call with one handler, and returns its address.
func serveAll(t *testing.T, handler grpc.StreamHandler) string {
	l, s := listen(t), grpc.NewServer(grpc.UnknownServiceHandler(handler))
	var serving sync.WaitGroup
	serving.Go(func() { s.Serve(l) })
	t.Cleanup(serving.Wait)
	t.Cleanup(s.Stop)
	return l.Addr().String()
}

func TestTimeoutWithoutAHandshake(t *testing.T) {
	t.Parallel()
	timesOut(t, listen(t).Addr().String(), timedLines(t), "timeout") // the kernel accepts
}

// The time passes between two attempts, and not during one.
func TestTimeoutWithoutAConnection(t *testing.T) {
	t.Parallel()
	l := listen(t)
	var serving sync.WaitGroup
	serving.Go(func() {
		for c, err := l.Accept(); err == nil; c, err = l.Accept() {
			c.Close()
		}
	})
	defer serving.Wait()
	defer l.Close()
	timesOut(t, l.Addr().String(), []string{"status", "top --once", "volume create db --size 1GiB"}, "timeout")
}

// A change that has been sent may have been applied, and its code says so.
func TestTimeoutWithoutAnAnswer(t *testing.T) {
	t.Parallel()
	server := serveAll(t, func(_ any, call grpc.ServerStream) error {
		<-call.Context().Done()
		return status.FromContextError(call.Context().Err()).Err()
	})
	timesOut(t, server, timedLines(t), "timeout", "outcome_unknown")
}

func TestTimeoutOfAWait(t *testing.T) {
	t.Parallel()
	v, scrub := aVolume(), &metapb.Scrub{Id: 1}
	v.Volume.Integrity = &metapb.VolumeIntegrity{Running: scrub}
	c := &fakeService{
		get:   func(*metapb.GetVolumeRequest) (*metapb.GetVolumeResponse, error) { return v, nil },
		scrub: func(*metapb.ScrubVolumeRequest) *metapb.Scrub { return scrub },
		nodes: []*metapb.Node{{Name: "n1"}},
		disks: []*metapb.Disk{{Id: id1, Node: "n1", Path: "/d", ExtentGroups: 1, Drained: true}},
	}
	for _, line := range []string{"volume scrub db", "disk drain n1:/d --wait", "node drain n1 --wait"} {
		timesOut(t, c.serve(t), []string{line}, "timeout", "outcome_unknown") // a slow machine may not reach the wait
	}
}

// The server can notice the deadline before the client does.
func TestRenewalReportsTheServersTimeout(t *testing.T) {
	t.Parallel()
	server := serveAll(t, func(any, grpc.ServerStream) error {
		return status.FromContextError(context.DeadlineExceeded).Err()
	})
	timesOut(t, server, []string{"credentials renew"}, "timeout", "outcome_unknown")
}
