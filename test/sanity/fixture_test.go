package sanity

import (
	"context"
	"flag"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"testing"
	"time"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/gabion-storage/gabion/csi/controller"
	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/csi/mount/mounttest"
	"github.com/gabion-storage/gabion/csi/node"
	"github.com/gabion-storage/gabion/csi/node/nodetest"
	"github.com/gabion-storage/gabion/csi/plugin/adapt"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

func TestMain(m *testing.M) {
	flag.Parse()
	if os.Getenv(endpoint) != "" {
		// The driver is another process with its own servers. It could not see staging and target
		// paths on a file system that is mounted in a private namespace.
		os.Exit(rig.Main(m.Run))
	}
	mounttest.MainOnXFS(func() int { return rig.Main(m.Run) })
}

// fixture is a server, and a driver with all services on its socket.
type fixture struct {
	t      *testing.T
	dir    string
	server *cluster.Server
	api    *client.Client
	host   *nodetest.Host
	socket string

	controller csispec.ControllerClient
	node       csispec.NodeClient
	groups     csispec.GroupControllerClient
	metadata   csispec.SnapshotMetadataClient
}

// newFixture starts both, the server alone in rack r1; three nodes are made known, of which n1 is the
// driver's own and n3 is in r2.
func newFixture(t *testing.T, flags ...string) *fixture {
	t.Helper()
	dir, err := filepath.EvalSymlinks(t.TempDir())
	testkit.Check(t, err)
	spec := rig.Spec{Flags: []string{"--default-replicas", "1", "--fault-injection"}}
	server := rig.New(spec).AddWith(t, cluster.Options{Dir: filepath.Join(dir, "server"), Flags: flags})
	r := &fixture{t: t, dir: dir, server: server, host: nodetest.NewHost(), socket: filepath.Join(dir, "csi.sock")}
	if r.api, err = client.Dial([]string{fmt.Sprintf("127.0.0.1:%d", server.Ports.Metadata)}); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = r.api.Close() })
	for name, rack := range map[string]string{"n1": "r1", "n2": "r1", "n3": "r2"} {
		if _, err := r.api.RegisterConsumer(t.Context(), &metapb.Consumer{Name: name, Rack: rack, MaxVolumes: node.MaxVolumes}); err != nil {
			t.Fatal(err)
		}
	}
	r.serve()
	return r
}

// serve runs the driver until the test's end.
func (r *fixture) serve() {
	r.t.Helper()
	file, err := os.Create(filepath.Join(r.dir, "driver.log"))
	testkit.Check(r.t, err)
	r.t.Cleanup(func() { _ = file.Close() })
	log := slog.New(slog.NewTextHandler(file, &slog.HandlerOptions{Level: slog.LevelDebug}))
	here := nodetest.NewPlugin(r.host, adapt.Node{API: r.api, Name: "n1"}, nil)
	stager := node.New(node.Config{
		Name: "n1", Rack: "r1", Attacher: here, Volumes: here, Mounter: here, StateDir: filepath.Join(r.dir, "state"), Log: log,
	})
	d := driver.New(driver.Config{Version: "test", Controller: controller.New(r.api), Node: stager, Log: log})
	l, err := net.Listen("unix", r.socket)
	testkit.Check(r.t, err)
	served := make(chan error, 1)
	go func() { served <- d.Serve(l) }()
	conn, err := grpc.NewClient("unix:"+r.socket, grpc.WithTransportCredentials(insecure.NewCredentials()))
	testkit.Check(r.t, err)
	r.controller, r.node = csispec.NewControllerClient(conn), csispec.NewNodeClient(conn)
	r.groups, r.metadata = csispec.NewGroupControllerClient(conn), csispec.NewSnapshotMetadataClient(conn)
	r.t.Cleanup(func() {
		ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
		defer cancel()
		_ = conn.Close()
		d.Stop(ctx)
		if err := <-served; err != nil {
			r.t.Error(err)
		}
		if err := stager.Close(ctx); err != nil {
			r.t.Error(err)
		}
		for _, b := range r.host.Broken() {
			r.t.Errorf("broken: %s", b)
		}
	})
}
