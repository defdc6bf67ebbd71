package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"
	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	registerapi "k8s.io/kubelet/pkg/apis/pluginregistration/v1"

	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/csi/kube/kubetest"
	"github.com/gabion-storage/gabion/csi/plugin"
	"github.com/gabion-storage/gabion/internal/daemon"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/kernel/kerneltest"
)

const zone = "topology.kubernetes.io/zone"

// nodePlugin is a node plugin with a fake kernel. The test acts as the kubelet.
type nodePlugin struct {
	*plugin.Plugin
	t    *testing.T
	log  logBuffer
	end  context.CancelFunc
	done chan error
}

func startNode(t *testing.T, fake *kerneltest.Fake, c plugin.Config) *nodePlugin {
	t.Helper()
	if err := c.Complete("127.0.0.1:1"); err != nil { // no server listens there
		t.Fatal(err)
	}
	c.Machine = plugin.Machine{Kernel: fake, Dialer: fake}
	p := &nodePlugin{t: t, done: make(chan error, 1)}
	var err error
	if p.Plugin, err = plugin.New(c, &p.log); err != nil {
		t.Fatal(err)
	}
	ctx, end := context.WithCancel(t.Context())
	p.end = end
	go func() { p.done <- p.Run(ctx) }()
	return p
}

func (p *nodePlugin) stop() {
	p.t.Helper()
	p.end()
	if err := <-p.done; err != nil {
		p.t.Errorf("the plugin's end: %v\n%s", err, p.log.String())
	}
	if _, err := os.Lstat(p.RegistrationSocket); !errors.Is(err, os.ErrNotExist) {
		p.t.Errorf("the registration's socket is left behind: %v", err)
	}
}

func (p *nodePlugin) get(path string) string {
	answer, err := http.Get("http://" + p.HTTPAddress + path)
	if err != nil {
		return err.Error()
	}
	defer answer.Body.Close()
	b, _ := io.ReadAll(answer.Body)
	return fmt.Sprint(answer.StatusCode, " ", string(b))
}

// until waits for /readyz to contain a text, and checks that /healthz succeeds.
func (p *nodePlugin) until(says string) {
	p.t.Helper()
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(time.Millisecond) {
		text := p.get("/readyz")
		if strings.Contains(text, says) {
			break
		}
		if time.Now().After(deadline) {
			p.t.Fatalf("not %q but %s\n%s", says, text, p.log.String())
		}
	}
	if text := p.get("/healthz"); text != "200 ok\n" {
		p.t.Errorf("health: %s", text)
	}
}

// asKubelet performs the kubelet's registration handshake. An empty refusal accepts the plugin.
func (p *nodePlugin) asKubelet(refusal string) (rack string) {
	p.t.Helper()
	dial := func(path string) *grpc.ClientConn {
		c, err := grpc.NewClient("unix:"+path, grpc.WithTransportCredentials(insecure.NewCredentials()))
		testkit.Check(p.t, err)
		return c
	}
	found := dial(p.RegistrationSocket)
	defer found.Close()
	registration := registerapi.NewRegistrationClient(found)
	info, err := registration.GetInfo(p.t.Context(), &registerapi.InfoRequest{})
	testkit.Check(p.t, err)
	if info.GetType() != registerapi.CSIPlugin || info.GetName() != "csi.gabion.dev" || len(info.GetSupportedVersions()) == 0 {
		p.t.Errorf("registers as %v", info)
	}
	driver := dial(info.GetEndpoint())
	defer driver.Close()
	node, err := csispec.NewNodeClient(driver).NodeGetInfo(p.t.Context(), &csispec.NodeGetInfoRequest{})
	testkit.Check(p.t, err)
	if _, err := registration.NotifyRegistrationStatus(p.t.Context(), &registerapi.RegistrationStatus{PluginRegistered: refusal == "", Error: refusal}); err != nil {
		p.t.Fatal(err)
	}
	return node.GetAccessibleTopology().GetSegments()["topology.gabion.dev/rack"]
}

// A node plugin waits for its rack label, registers itself, and reports at /readyz what it waits
// for. If Kubernetes is unreachable, it uses the rack of its previous start.
func TestNodePluginOfKubernetes(t *testing.T) {
	defer goleak.VerifyNone(t, goleak.IgnoreCurrent())
	defer http.DefaultClient.CloseIdleConnections()
	api := kubetest.New(t)
	defer api.Close()
	api.Put(kube.Node{Metadata: kube.Metadata{Name: "n1"}})
	fake := kerneltest.New()
	defer fake.Close()
	ports, err := daemon.FreePorts(1)
	testkit.Check(t, err)
	dir := t.TempDir()
	socket := filepath.Join(dir, "registry", "gabion.sock")
	c := pluginFlags(t, "--mode=node", "--endpoint=unix://"+filepath.Join(dir, "csi.sock"), "--node=n1", "--state="+filepath.Join(dir, "state"), "--harden=false",
		fmt.Sprintf("--http=127.0.0.1:%d", ports[0]), "--kubelet-registration-socket="+socket, "--rack-label="+zone, "--kubeconfig="+api.Config(t))

	p := startNode(t, fake, c)
	p.until("kubectl label node n1 " + zone + "=RACK")
	api.Put(kube.Node{Metadata: kube.Metadata{Name: "n1", Labels: map[string]string{zone: "r1"}}})
	p.until("503 unavailable: the kubelet has not asked")
	if rack := p.asKubelet("detected topology value collision"); rack != "r1" {
		t.Errorf("the rack is %q", rack)
	}
	p.until("kubectl label node n1 topology.gabion.dev/rack-")
	p.asKubelet("")
	p.until("200 ok")
	p.asKubelet("") // the kubelet restarted
	p.stop()

	dead, err := net.ListenUnix("unix", &net.UnixAddr{Name: socket}) // of a plugin that was killed
	testkit.Check(t, err)
	dead.SetUnlinkOnClose(false)
	_ = dead.Close()
	api.Down(true)
	p = startNode(t, fake, c)
	p.until("the kubelet has not asked")
	if rack := p.asKubelet(""); rack != "r1" || !strings.Contains(p.log.String(), "using the rack of the previous start") {
		t.Errorf("without Kubernetes the rack is %q\n%s", rack, p.log.String())
	}
	p.stop()

	api.Down(false)
	api.Put(kube.Node{Metadata: kube.Metadata{Name: "n1", Labels: map[string]string{zone: "r2"}}})
	p = startNode(t, fake, c)
	p.until("the kubelet has not asked")
	if rack := p.asKubelet(""); rack != "r2" || !strings.Contains(p.log.String(), "rack has changed") {
		t.Errorf("after a move the rack is %q\n%s", rack, p.log.String())
	}
	p.stop()
}
