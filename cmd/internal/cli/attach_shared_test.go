package cli

import (
	"bytes"
	"fmt"
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/csi/kube/fence"
	"github.com/gabion-storage/gabion/csi/kube/kubetest"
	"github.com/gabion-storage/gabion/internal/testkit"
	nbd "github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestFenceOneOfTwoWriters(t *testing.T) {
	defer goleak.VerifyNone(t, goleak.IgnoreCurrent())
	defer http.DefaultClient.CloseIdleConnections()
	api := kubetest.New(t)
	defer api.Close()
	b := newDeviceFixture(t)
	defer b.close()
	b.server.gabion(t, "volume", "create", "v", "--size", "16MiB", "--replicas", "1")
	v, err := b.api.GetVolume(t.Context(), &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Name: "v"}})
	testkit.Check(t, err)
	writers := map[string]*nbd.Client{}
	for _, node := range []string{"dead", "alive"} {
		if _, err := b.api.RegisterConsumer(t.Context(), &metapb.Consumer{Name: node, Rack: "r1"}); err != nil {
			t.Fatal(err)
		}
		api.Put(kubeNode(node, kube.True, v.GetVolume().GetId()))
		writers[node] = b.server.connect(t, b.server.gabion(t, "attach", "v", "--shared", "--node", node))
		defer writers[node].Abort()
	}
	p := connectPlugin(t, pluginFlags(t, "--mode=controller", "--endpoint=unix://"+filepath.Join(filepath.Dir(b.state), "csi.sock"),
		"--fence-dead-nodes", "--fence-grace=1ms", "--kubeconfig="+api.Config(t)), fmt.Sprintf("127.0.0.1:%d", b.server.Ports.Metadata))
	defer p.stop(t)

	api.Put(kubeNode("dead", kube.Unknown, v.GetVolume().GetId()))
	data := bytes.Repeat([]byte{1}, 4096)
	for deadline, fenced := time.Now().Add(time.Minute), false; !fenced; {
		fenced = slices.Contains(api.Node("dead").Spec.Taints, fence.Taint)
		if _, err := writers["alive"].WriteAt(data, 0); err != nil || time.Now().After(deadline) {
			t.Fatalf("fenced %t; the other writer: %v\n%s", fenced, err, p.log.String())
		}
	}
	if _, err := writers["dead"].WriteAt(data, 0); err == nil {
		t.Error("the fenced node writes")
	}
	if n, taints := b.attachments("v"), api.Node("alive").Spec.Taints; n != 1 || len(taints) > 0 {
		t.Errorf("%d attachments are left, and the other node has the taints %v", n, taints)
	}
}

func TestAttachSharedDevice(t *testing.T) {
	b := newDeviceFixture(t)
	defer b.close()
	b.server.gabion(t, "volume", "create", "v", "--size", "16MiB", "--replicas", "1")
	b.server.gabion(t, "attach", "v", "--shared", "--node", "there")
	b.serveAs(&metapb.AttachRequest{Volume: &metapb.VolumeRef{Name: "v"}, Node: "here", Shared: true})
	code, out, errs := b.run("attach", "v", "--device", "--shared", "--node", "here", "--state", b.state, "-o", "json")
	if code != 0 || !strings.Contains(out, `"shared": true`) {
		t.Errorf("exit code %d: %s%s", code, out, errs)
	}
}
