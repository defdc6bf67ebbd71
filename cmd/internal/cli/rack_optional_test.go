package cli

import (
	"context"
	"net"
	"path/filepath"
	"testing"
	"time"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/csi/kube/kubetest"
	"github.com/gabion-storage/gabion/csi/plugin"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/kernel/kerneltest"
)

// A plugin without a rack label reports no rack, also if Kubernetes is down at its next start. It
// adopts a label that is added later.
func TestOptionalRackOfAPlugin(t *testing.T) {
	api := kubetest.New(t)
	api.Put(kube.Node{Metadata: kube.Metadata{Name: "n1"}})
	fake := kerneltest.New()
	defer fake.Close()
	dir := t.TempDir()
	c := pluginFlags(t, "--mode=node", "--endpoint=unix://"+filepath.Join(dir, "csi.sock"), "--node=n1", "--state="+filepath.Join(dir, "state"),
		"--harden=false", "--rack-label="+zone, "--rack-optional", "--kubeconfig="+api.Config(t))
	c.Machine = plugin.Machine{Kernel: fake, Dialer: fake}
	silent := testkit.Must(net.Listen("tcp", "127.0.0.1:0")) // no server answers
	defer silent.Close()
	testkit.Check(t, c.Complete(silent.Addr().String()))
	start := func() (stop func()) {
		ctx, end := context.WithCancel(t.Context())
		done := make(chan error, 1)
		go func() { done <- plugin.Run(ctx, c, &logBuffer{}) }()
		return func() { end(); testkit.Check(t, <-done) }
	}
	reports := func(rack string) {
		t.Helper()
		testkit.Eventually(t, time.Minute, "the topology has one key, and the rack '"+rack+"'", func() bool {
			conn := testkit.Must(grpc.NewClient(c.Endpoint, grpc.WithTransportCredentials(insecure.NewCredentials())))
			defer conn.Close()
			info, _ := csispec.NewNodeClient(conn).NodeGetInfo(t.Context(), &csispec.NodeGetInfoRequest{})
			segments := info.GetAccessibleTopology().GetSegments()
			return len(segments) == 1 && segments[driver.TopologyRack] == rack
		})
	}
	stop := start()
	reports("")
	stop()

	api.Down(true)
	defer start()()
	reports("")
	api.Put(kube.Node{Metadata: kube.Metadata{Name: "n1", Labels: map[string]string{zone: "r1"}}})
	api.Down(false)
	reports("r1")
}
