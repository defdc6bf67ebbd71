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

	csispec "github.com/container-storage-interface/spec/lib/go/csi"
	"go.uber.org/goleak"

	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/csi/kube/fence"
	"github.com/gabion-storage/gabion/csi/kube/kubetest"
	"github.com/gabion-storage/gabion/csi/kube/racklabel"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
	raftclient "github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/storagenode"
)

// kubeNode is a Node object that has these volumes.
func kubeNode(name, ready string, volumes ...string) kube.Node {
	n := kube.Node{Metadata: kube.Metadata{Name: name, UID: "uid of " + name, Labels: map[string]string{zone: "r7"}}}
	n.Status.Conditions = []kube.Condition{{Type: "Ready", Status: ready, LastTransitionTime: "2026-01-01T00:00:00Z"}}
	for _, id := range volumes {
		n.Status.VolumesAttached = append(n.Status.VolumesAttached, kube.AttachedVolume{Name: "kubernetes.io/csi/csi.gabion.dev^" + id})
	}
	return n
}

// A node stops reporting to Kubernetes but keeps writing. It is fenced before it is tainted, its
// volume moves to another node, and the taint is removed once it is back with no volumes attached.
// The server also reads its rack from Kubernetes.
func TestFenceDeadNodes(t *testing.T) {
	defer goleak.VerifyNone(t, goleak.IgnoreCurrent())
	defer http.DefaultClient.CloseIdleConnections()
	api := kubetest.New(t)
	defer api.Close()
	api.Put(kubeNode("k1", kube.True))
	api.Put(kubeNode("k2", kube.True))
	dir, ports := newServerDir(t)
	r := start(t, dir, ports, func(c *storagenode.Config) {
		c.Kube, c.KubeNode = racklabel.Options{ConfigFile: api.Config(t), RackLabel: zone}, "k2"
	})
	if out := r.gabion(t, "node", "list"); !strings.Contains(out, "r7") {
		t.Errorf("the server is in another rack than its node:\n%s", out)
	}
	p := connectPlugin(t, pluginFlags(t, "--mode=controller", "--endpoint=unix://"+filepath.Join(dir, "csi.sock"), "--fence-dead-nodes", "--fence-grace=1ms",
		"--kubeconfig="+api.Config(t)), fmt.Sprintf("127.0.0.1:%d", ports[0]))
	controller := csispec.NewControllerClient(p.conn)
	block := &csispec.VolumeCapability{
		AccessType: &csispec.VolumeCapability_Block{Block: &csispec.VolumeCapability_BlockVolume{}},
		AccessMode: &csispec.VolumeCapability_AccessMode{Mode: csispec.VolumeCapability_AccessMode_SINGLE_NODE_WRITER},
	}
	v, err := controller.CreateVolume(t.Context(), &csispec.CreateVolumeRequest{Name: "v", VolumeCapabilities: []*csispec.VolumeCapability{block}})
	testkit.Check(t, err)
	id := v.GetVolume().GetVolumeId()
	metadataAPI, err := raftclient.Dial([]string{fmt.Sprintf("127.0.0.1:%d", ports[0])})
	testkit.Check(t, err)
	defer metadataAPI.Close()
	publish := func(node string) (*client.Client, error) {
		if _, err := metadataAPI.RegisterConsumer(t.Context(), &metapb.Consumer{Name: node, Rack: "r7"}); err != nil {
			t.Fatal(err)
		}
		if _, err := controller.ControllerPublishVolume(t.Context(), &csispec.ControllerPublishVolumeRequest{VolumeId: id, NodeId: node, VolumeCapability: block}); err != nil {
			return nil, err
		}
		return r.connect(t, r.gabion(t, "attach", "v", "--node", node)), nil
	}
	old, err := publish("k1")
	testkit.Check(t, err)
	defer old.Abort()
	data := bytes.Repeat([]byte{1}, 4096)
	if _, err := old.WriteAt(data, 0); err != nil {
		t.Fatal(err)
	}
	if _, err := publish("k2"); err == nil || !strings.Contains(err.Error(), "k1") {
		t.Errorf("a second node: %v", err)
	}

	until := func(tainted bool) {
		t.Helper()
		for deadline := time.Now().Add(time.Minute); slices.Contains(api.Node("k1").Spec.Taints, fence.Taint) != tainted; time.Sleep(time.Millisecond) {
			if time.Now().After(deadline) {
				t.Fatalf("%+v\n%+v\n%s", api.Node("k1"), api.Events(), p.log.String())
			}
		}
	}
	api.Put(kubeNode("k1", kube.Unknown, id))
	until(true)
	if _, err := old.WriteAt(bytes.Repeat([]byte{2}, 4096), 0); err == nil {
		t.Error("the old node writes")
	}
	next, err := publish("k2")
	testkit.Check(t, err)
	defer next.Abort()
	got := make([]byte, 4096)
	if _, err := next.ReadAt(got, 0); err != nil || !bytes.Equal(got, data) {
		t.Errorf("the new node reads %d..., %v", got[0], err)
	}
	n := api.Node("k1")
	n.Status = kubeNode("k1", kube.True).Status
	api.Put(n)
	until(false)
	p.stop(t)
	next.Abort()
	r.stop(t)
}
