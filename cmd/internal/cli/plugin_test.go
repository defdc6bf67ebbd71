package cli

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"
	"github.com/spf13/pflag"
	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/gabion-storage/gabion/cmd/internal/cli/daemons"
	"github.com/gabion-storage/gabion/cmd/internal/demo"
	"github.com/gabion-storage/gabion/csi/plugin"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/daemon"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// runningPlugin is a plugin inside the test process.
type runningPlugin struct {
	*plugin.Plugin
	log  logBuffer
	end  context.CancelFunc
	done chan error
	conn *grpc.ClientConn
}

// connectPlugin runs a plugin until stop; it is ready when connectPlugin returns.
func connectPlugin(t *testing.T, c plugin.Config, servers string) *runningPlugin {
	t.Helper()
	p := runPlugin(t, c, servers)
	var err error
	if p.conn, err = grpc.NewClient(p.Endpoint, grpc.WithTransportCredentials(insecure.NewCredentials())); err != nil {
		t.Fatal(err)
	}
	return p
}

// runPlugin runs a plugin, or attachd, until its end is called.
func runPlugin(t *testing.T, c plugin.Config, servers string) *runningPlugin {
	t.Helper()
	p := &runningPlugin{done: make(chan error, 1)}
	testkit.Check(t, c.Complete(servers))
	var err error
	if p.Plugin, err = plugin.New(c, &p.log); err != nil {
		t.Fatal(err)
	}
	ctx, end := context.WithCancel(t.Context())
	p.end = end
	p.WaitFor("it was not started")
	go func() { p.done <- p.Run(ctx) }()
	for p.Readiness() != nil {
		select {
		case err := <-p.done:
			t.Fatalf("the plugin ended: %v\n%s", err, p.log.String())
		case <-time.After(time.Millisecond):
		}
	}
	return p
}

func (p *runningPlugin) stop(t *testing.T) {
	t.Helper()
	_ = p.conn.Close()
	p.end()
	if err := <-p.done; err != nil {
		t.Errorf("the plugin's end: %v\n%s", err, p.log.String())
	}
	if _, err := os.Lstat(strings.TrimPrefix(p.Endpoint, "unix://")); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("the socket is left behind: %v", err)
	}
}

// pluginFlags parses args into a config, with the flags' defaults.
func pluginFlags(t *testing.T, args ...string) (c plugin.Config) {
	t.Helper()
	f := pflag.NewFlagSet("csi", pflag.ContinueOnError)
	daemons.AddPluginFlags(f, &c)
	daemons.AddCSIKubeFlags(f, &c)
	f.StringVar(&c.Mode, "mode", "", "")
	f.StringVar(&c.Endpoint, "endpoint", "", "")
	testkit.Check(t, f.Parse(args))
	return c
}

// The controller starts before any server, serves once one is up, and shuts down without leaks.
func TestCSIController(t *testing.T) {
	defer goleak.VerifyNone(t, goleak.IgnoreCurrent())
	defer http.DefaultClient.CloseIdleConnections()
	dir := t.TempDir()
	testkit.Check(t, os.Mkdir(filepath.Join(dir, "disk"), 0o700))
	ports, err := daemon.FreePorts(len(demo.PortNames) + 1)
	testkit.Check(t, err)
	socket := filepath.Join(dir, "new", "csi.sock")
	flags := []string{"--mode=controller", "--endpoint=unix://" + socket, "--node=n1", fmt.Sprintf("--http=127.0.0.1:%d", ports[len(demo.PortNames)])}
	p := connectPlugin(t, pluginFlags(t, flags...), fmt.Sprintf("127.0.0.1:%d", ports[0]))
	probe := func() bool {
		r, err := csispec.NewIdentityClient(p.conn).Probe(t.Context(), &csispec.ProbeRequest{})
		testkit.Check(t, err)
		return r.GetReady().GetValue()
	}
	if probe() {
		t.Error("ready without a metadata service")
	}
	if mode := stat(t, socket).Mode().Perm(); mode != 0o600 {
		t.Errorf("the socket has mode %v", mode)
	}
	if mode := stat(t, filepath.Dir(socket)).Mode().Perm(); mode != 0o700 {
		t.Errorf("its directory has mode %v", mode)
	}
	if second, err := plugin.New(p.Config, &p.log); err != nil {
		t.Error(err)
	} else if err := second.Run(t.Context()); !errors.Is(err, block.ErrInUse) {
		t.Errorf("a second plugin: %v", err)
	}

	r := start(t, dir, ports)
	if !probe() {
		t.Errorf("not ready\n%s", p.log.String())
	}
	controller := csispec.NewControllerClient(p.conn)
	made, err := controller.CreateVolume(t.Context(), &csispec.CreateVolumeRequest{
		Name: "pvc-1", Parameters: map[string]string{"durability": "flush"},
		VolumeCapabilities: []*csispec.VolumeCapability{{
			AccessType: &csispec.VolumeCapability_Mount{Mount: &csispec.VolumeCapability_MountVolume{}},
			AccessMode: &csispec.VolumeCapability_AccessMode{Mode: csispec.VolumeCapability_AccessMode_SINGLE_NODE_WRITER},
		}},
	})
	testkit.Check(t, err)
	if out := r.gabion(t, "volume", "list"); !strings.Contains(out, made.GetVolume().GetVolumeId()) {
		t.Errorf("not in the cluster: %s", out)
	}
	ranges, err := csispec.NewSnapshotMetadataClient(p.conn).GetMetadataAllocated(t.Context(), &csispec.GetMetadataAllocatedRequest{SnapshotId: made.GetVolume().GetVolumeId()})
	if err == nil {
		_, err = ranges.Recv()
	}
	if err == nil || !strings.Contains(err.Error(), "this is the id of a volume") {
		t.Errorf("the allocated blocks of a volume: %v", err)
	}
	answer, err := http.Get("http://" + p.HTTPAddress + "/metrics")
	testkit.Check(t, err)
	_ = answer.Body.Close()
	if _, err := controller.DeleteVolume(t.Context(), &csispec.DeleteVolumeRequest{VolumeId: made.GetVolume().GetVolumeId()}); err != nil {
		t.Error(err)
	}
	if log := p.log.String(); !strings.Contains(log, `"method":"CreateVolume","name":"pvc-1"`) || !strings.Contains(log, "ready again") {
		t.Errorf("the log:\n%s", log)
	}
	r.stop(t)
	p.stop(t)
}

func stat(t *testing.T, path string) os.FileInfo {
	t.Helper()
	i, err := os.Stat(path)
	testkit.Check(t, err)
	return i
}

// A node plugin on a machine without the nbd driver fails before it serves.
func TestCSINodeRefusesAMachineWithoutDevices(t *testing.T) {
	if _, err := os.Stat("/sys/module/nbd"); err == nil {
		t.Skip("this machine can have devices")
	}
	defer goleak.VerifyNone(t, goleak.IgnoreCurrent())
	dir := t.TempDir()
	c := pluginFlags(t, "--mode=node", "--endpoint=unix://"+filepath.Join(dir, "csi.sock"), "--node=n1", "--state="+filepath.Join(dir, "state"))
	testkit.Check(t, c.Complete("127.0.0.1:1"))
	var log logBuffer
	p, err := plugin.New(c, &log)
	testkit.Check(t, err)
	if err := p.Run(t.Context()); err == nil || !strings.Contains(err.Error(), "kernel devices") {
		t.Errorf("got %v", err)
	}
	if _, err := os.Lstat(filepath.Join(dir, "csi.sock")); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("the socket is left behind: %v", err)
	}
}

func TestPluginUsage(t *testing.T) {
	t.Parallel()
	good := []string{"--mode=controller", "--endpoint=unix:///tmp/csi.sock", "--node=n1"}
	for _, c := range []struct {
		args []string
		says string
	}{
		{nil, ""},
		{[]string{"--endpoint="}, "add --endpoint unix:///PATH"},
		{[]string{"--endpoint=tcp://1.2.3.4:5"}, "absolute path of a socket"},
		{[]string{"--node=a b"}, "--node"},
		{[]string{"--rack="}, "--rack"},
		{[]string{"--grace=0s"}, "--grace"},
		{[]string{"--http=7481"}, "127.0.0.1:7481"},
		{[]string{"--http=127.0.0.1:x"}, "127.0.0.1:7481"},
		{[]string{"--http=:7481"}, "127.0.0.1:7481"},
		{[]string{"--http=0.0.0.0:7481"}, "--insecure"},
		{[]string{"--http=0.0.0.0:7481", "--insecure"}, ""},
		{[]string{"--mode=", "--endpoint="}, ""}, // attachd
		{[]string{"--kubelet-registration-socket=/r/s.sock"}, "--mode node"},
		{[]string{"--rack-label=zone"}, "--mode node"},
		{[]string{"--mode=node", "--kubelet-registration-socket=s.sock"}, "plugins_registry"},
		{[]string{"--mode=node", "--kubelet-registration-socket=/r/s.sock", "--rack-label=zone"}, ""},
		{[]string{"--mode=node", "--fence-dead-nodes"}, "--mode controller"},
		{[]string{"--fence-dead-nodes", "--fence-grace=0s"}, "--fence-grace"},
		{[]string{"--fence-dead-nodes"}, ""},
		{[]string{"--nfs"}, ""},
		{[]string{"--nfs", "--nfs-address=192.0.2.1"}, "--mode node"},
		{[]string{"--mode=node", "--nfs"}, "needs the IP address"},
		{[]string{"--mode=node", "--nfs", "--nfs-address=0.0.0.0"}, "needs the IP address"},
		{[]string{"--mode=node", "--nfs-address=192.0.2.1"}, "requires --nfs"},
		{[]string{"--max-volumes=10"}, "--mode node"},
		{[]string{"--mode=node", "--max-volumes=251"}, "at most 250"},
		{[]string{"--mode=node", "--max-volumes=250"}, ""},
	} {
		config := pluginFlags(t, append(good, c.args...)...)
		err := config.Complete("127.0.0.1:7400")
		if (err == nil) != (c.says == "") || err != nil && !strings.Contains(err.Error(), c.says) {
			t.Errorf("%v: %v", c.args, err)
		}
	}
}
