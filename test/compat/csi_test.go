package compat

import (
	"bytes"
	"context"
	"fmt"
	"os/exec"
	"path"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/internal/daemon"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/compat/internal/surface"
)

// csiVolatile is cliVolatile for CSI responses.
var csiVolatile = surface.Volatile{
	Value: []string{"volumeId", "snapshotId", "sourceVolumeId", "attachment", "creationTime", "vendorVersion", "availableCapacity", "maximumVolumeSize", "message"},
}

// controller is a `gabion csi --mode controller` process.
type controller struct {
	csi.ControllerClient
	csi.IdentityClient
	http *cluster.Server // only its HTTP port is set
	// observed holds the status and response of each call so far.
	observed surface.Surface
	calls    map[string]int // by method
}

func (c *testCluster) startController(t *testing.T, b *build) *controller {
	ports, err := daemon.FreePorts(1)
	testkit.Check(t, err)
	endpoint := "unix://" + filepath.Join(tempDir(t), "csi.sock")
	cmd := exec.CommandContext(t.Context(), b.binary.get(t), "csi", "--mode", "controller", "--endpoint", endpoint,
		"--server", strings.Join(c.addresses(), ","), "--http", fmt.Sprint("127.0.0.1:", ports[0]), "--log-level", "error")
	var log bytes.Buffer
	cmd.Stderr, cmd.SysProcAttr = &log, &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	testkit.Check(t, cmd.Start())
	t.Cleanup(func() {
		cmd.Wait()
		if t.Failed() {
			t.Logf("end of the log of the CSI controller:\n%s", log.Bytes()[max(0, log.Len()-4000):])
		}
	})
	p := &controller{http: &cluster.Server{Ports: cluster.Ports{HTTP: ports[0]}}, observed: surface.Surface{}, calls: map[string]int{}}
	testkit.Check(t, p.http.WaitReady(t.Context()))
	conn, err := grpc.NewClient(endpoint, grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithUnaryInterceptor(p.record))
	testkit.Check(t, err)
	t.Cleanup(func() { conn.Close() })
	p.ControllerClient, p.IdentityClient = csi.NewControllerClient(conn), csi.NewIdentityClient(conn)
	return p
}

func (p *controller) record(ctx context.Context, method string, request, response any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
	p.calls[method]++
	name := fmt.Sprintf("CSI %s #%d", path.Base(method), p.calls[method])
	err := invoke(ctx, method, request, response, conn, options...)
	p.observed[name] = status.Code(err).String()
	if err != nil {
		return fmt.Errorf("%s: %w", name, err)
	}
	return p.observed.AddJSON(name, protojson.Format(response.(proto.Message)), csiVolatile)
}

func createRequest(name string, parameters map[string]string) *csi.CreateVolumeRequest {
	return &csi.CreateVolumeRequest{
		Name: name, Parameters: parameters, CapacityRange: &csi.CapacityRange{RequiredBytes: 1 << 30},
		AccessibilityRequirements: &csi.TopologyRequirement{Preferred: []*csi.Topology{{Segments: map[string]string{driver.TopologyRack: "r1"}}}},
		VolumeCapabilities: []*csi.VolumeCapability{{
			AccessType: &csi.VolumeCapability_Mount{Mount: &csi.VolumeCapability_MountVolume{}},
			AccessMode: &csi.VolumeCapability_AccessMode{Mode: csi.VolumeCapability_AccessMode_SINGLE_NODE_WRITER},
		}},
	}
}

// observeCSI records what the CSI controller of a build answers, and its metrics.
func (c *testCluster) observeCSI(t *testing.T, b *build, parameters []parameter) surface.Surface {
	for _, node := range []string{"worker1", "worker2"} { // as their node plugins would
		_, err := c.api.RegisterConsumer(bounded(t), &metapb.Consumer{Name: node, Rack: "r1"})
		testkit.Check(t, err)
	}
	p := c.startController(t, b)
	p.lifecycle(t)
	c.observeParameters(t, p, parameters)
	testkit.Check(t, p.observed.AddScrape(scrape(t, p.http)))
	return p.observed
}

// lifecycle takes a claim from creation to deletion, and provokes the errors that sidecars act on.
func (p *controller) lifecycle(t *testing.T) {
	ctx := bounded(t)
	succeeds := func(_ proto.Message, err error) { t.Helper(); testkit.Check(t, err) }
	fails := func(response proto.Message, err error) {
		if t.Helper(); err == nil {
			t.Fatalf("got %T, want an error", response)
		}
	}
	succeeds(p.Probe(ctx, &csi.ProbeRequest{}))
	succeeds(p.GetPluginInfo(ctx, &csi.GetPluginInfoRequest{}))
	succeeds(p.GetPluginCapabilities(ctx, &csi.GetPluginCapabilitiesRequest{}))
	succeeds(p.ControllerGetCapabilities(ctx, &csi.ControllerGetCapabilitiesRequest{}))
	succeeds(p.GetCapacity(ctx, &csi.GetCapacityRequest{}))

	request := createRequest("claim", map[string]string{"replicas": "3"})
	created, err := p.CreateVolume(ctx, request)
	testkit.Check(t, err)
	id, capabilities := created.GetVolume().GetVolumeId(), request.GetVolumeCapabilities()
	succeeds(p.CreateVolume(ctx, request))
	fails(p.CreateVolume(ctx, createRequest("claim", map[string]string{"replicas": "2"})))
	succeeds(p.ValidateVolumeCapabilities(ctx, &csi.ValidateVolumeCapabilitiesRequest{VolumeId: id, VolumeCapabilities: capabilities}))
	publish := func(node string) (proto.Message, error) {
		return p.ControllerPublishVolume(ctx, &csi.ControllerPublishVolumeRequest{VolumeId: id, NodeId: node, VolumeCapability: capabilities[0]})
	}
	fails(publish("missing"))
	succeeds(publish("worker1"))
	fails(publish("worker2"))
	fails(p.DeleteVolume(ctx, &csi.DeleteVolumeRequest{VolumeId: id}))

	snapshot, err := p.CreateSnapshot(ctx, &csi.CreateSnapshotRequest{Name: "claim-snapshot", SourceVolumeId: id})
	testkit.Check(t, err)
	snapshotID := snapshot.GetSnapshot().GetSnapshotId()
	for _, source := range []*csi.VolumeContentSource{
		{Type: &csi.VolumeContentSource_Snapshot{Snapshot: &csi.VolumeContentSource_SnapshotSource{SnapshotId: snapshotID}}},
		{Type: &csi.VolumeContentSource_Volume{Volume: &csi.VolumeContentSource_VolumeSource{VolumeId: id}}},
	} {
		request.Name, request.VolumeContentSource = "claim-clone", source
		clone, err := p.CreateVolume(ctx, request)
		testkit.Check(t, err)
		succeeds(p.DeleteVolume(ctx, &csi.DeleteVolumeRequest{VolumeId: clone.GetVolume().GetVolumeId()}))
	}
	succeeds(p.ControllerExpandVolume(ctx, &csi.ControllerExpandVolumeRequest{VolumeId: id, CapacityRange: &csi.CapacityRange{RequiredBytes: 2 << 30}}))
	succeeds(p.ControllerGetVolume(ctx, &csi.ControllerGetVolumeRequest{VolumeId: id}))
	succeeds(p.ControllerGetVolumeHealth(ctx, &csi.ControllerGetVolumeHealthRequest{VolumeId: id}))
	succeeds(p.ControllerListVolumeHealth(ctx, &csi.ControllerListVolumeHealthRequest{}))
	succeeds(p.ListVolumes(ctx, &csi.ListVolumesRequest{}))
	succeeds(p.ListSnapshots(ctx, &csi.ListSnapshotsRequest{}))

	succeeds(p.ControllerUnpublishVolume(ctx, &csi.ControllerUnpublishVolumeRequest{VolumeId: id, NodeId: "worker1"}))
	succeeds(p.DeleteVolume(ctx, &csi.DeleteVolumeRequest{VolumeId: id}))
	succeeds(p.DeleteSnapshot(ctx, &csi.DeleteSnapshotRequest{SnapshotId: snapshotID}))
	fails(p.ControllerGetVolume(ctx, &csi.ControllerGetVolumeRequest{VolumeId: id}))
}
