package sanity

import (
	"context"
	"slices"
	"strings"
	"testing"
	"time"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc/codes"

	"github.com/gabion-storage/gabion/csi/controller"
	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/csi/kube/fence"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// The test reports in place of the exporter's plugin. Its problem reaches the status, and a node is
// unpublished only when the exporter has cut it off.
func TestSharedFileSystem(t *testing.T) {
	t.Parallel()
	r, ctx := newFixture(t), t.Context()
	c := controller.New(r.api)
	c.NFS = true
	id := testkit.Must(c.CreateVolume(ctx, wish("v", gib, as(mounted("", rwx))))).GetVolume().GetVolumeId()
	publish := func(node string) string {
		in := &csispec.ControllerPublishVolumeRequest{VolumeId: id, NodeId: node, VolumeCapability: mounted("", rwx)}
		return testkit.Must(c.ControllerPublishVolume(ctx, in)).GetPublishContext()[driver.AttachmentKey]
	}
	report, second := &metapb.ShareReport{VolumeId: id, ClientId: publish("n1"), Candidate: true}, publish("n2")
	if again := publish("n2"); again != second {
		t.Errorf("a repeated publish gives %s, not %s", again, second)
	}
	reports := func() *metapb.ShareState {
		in := &metapb.ReportSharesRequest{Node: "n1", Address: "127.0.0.1:1", Key: make([]byte, 32), Shares: []*metapb.ShareReport{report}}
		return testkit.Must(r.api.ReportShares(ctx, in)).GetShares()[0]
	}
	testkit.Eventually(t, 20*time.Second, "an exporter", func() bool { return reports().GetShare() != nil })
	if nodes := r.listed()[id].GetStatus().GetPublishedNodeIds(); !slices.Equal(nodes, []string{"n1", "n2"}) {
		t.Errorf("published to %v", nodes)
	}
	_, err := r.publish(ctx, id, "n3", raw(rwx), false)
	want(t, "a raw device beside them", err, codes.FailedPrecondition, "mounted with NFS", `"n1", "n2"`)
	if fenced := testkit.Must(fence.Attachments(ctx, r.api, "n2")); len(fenced) != 1 {
		t.Errorf("fencing n2 would revoke %v", fenced)
	}

	report.Problem, report.Blocked = "cannot export it: run modprobe nfsd", true
	testkit.Eventually(t, 20*time.Second, "a cause", func() bool {
		reports()
		return slices.ContainsFunc(testkit.Must(r.api.GetStatus(ctx, &metapb.GetStatusRequest{})).GetCauses(), func(c *metapb.Cause) bool {
			return c.GetKind() == "ExportProblem" && c.GetBlockedVolumes() == 1 && strings.Contains(c.GetProblem(), "Node n1 cannot export it: run modprobe nfsd")
		})
	})

	brief, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	_, err = c.ControllerUnpublishVolume(brief, &csispec.ControllerUnpublishVolumeRequest{VolumeId: id, NodeId: "n2"})
	if err == nil || !reports().GetShare().Client(second).GetRevoking() {
		t.Errorf("unpublishing without the exporter's word: %v", err)
	}
	report.Closed = []string{second}
	reports()
	want(t, "unpublish", r.unpublish(id, "n2"), codes.OK)
	want(t, "delete while published", r.delete(id), codes.FailedPrecondition, `node "n1"`)
	want(t, "unpublish the exporter", r.unpublish(id, "n1"), codes.OK)
	if state := reports(); state.GetClient() != nil {
		t.Errorf("still a client: %v", state)
	}
	want(t, "delete", r.delete(id), codes.OK)
}
