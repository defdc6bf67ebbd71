package chaos

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

const (
	// With one rack more than replicas, every server's data can be rebuilt or drained.
	servers  = 4
	diskSize = 2 << 30
	dataSize = 512 << 20
	// The other servers use direct I/O, as in the chart.
	bufferedNode = "n2"
	// Only this server's disks can be busy, because such a disk costs more CPU time.
	pacedNode = "n3"
)

// Every server has its own network namespace, so all use the same ports.
var ports = cluster.Ports{Metadata: 7400, Raft: 7401, Replica: 7402, NBD: 10809, HTTP: 7480}

// node is a server with the network and file systems that faults act on.
type node struct {
	*cluster.Server
	rack  *cluster.Rack
	data  *loopdisk.Disk
	disks []*disk
	// running is the id of the process that must not exit, or 0 while the test stops the server.
	running atomic.Int64
}

type disk struct {
	*loopdisk.Disk
	id   string
	node *node
}

func (d *disk) String() string { return d.node.Node + ":" + filepath.Base(d.Point) }

// fileSystems returns the server's disks and its --data.
func (n *node) fileSystems() (all []*loopdisk.Disk) {
	if n.data != nil {
		all = append(all, n.data)
	}
	for _, d := range n.disks {
		all = append(all, d.Disk)
	}
	return all
}

func (r *run) startCluster() {
	c := rig.New(rig.Spec{
		TLS: true, Namespaces: true, Jumbo: true,
		// The cluster must heal without an operator, so a disk that corrupts blocks is not retired.
		Flags:          []string{"--rebuild-after=20s", "--corruption-limit=0"},
		BootstrapFlags: []string{fmt.Sprint("--extent-size=", extentSize)},
	})
	r.Servers, r.Env = c.Addresses, []string{"GABION_BACKUP_TARGET=" + r.backupTarget()}
	r.t.Cleanup(func() { testkit.Check(r.t, c.Close()) })
	for range servers {
		r.addServer(c)
	}
	r.Must(os.Mkdir(r.backupTarget(), 0o700))
	_, err := r.nodes[0].CLI(r.Ctx, "credentials", "create", "admin:chaos", "--file", string(r.Credentials()))
	r.Must(err)
	r.Await("there are three voters", func() error {
		if s := query[statusView](r, "status"); len(s.Voters) < 3 || s.DisksOnline < 2*servers {
			return fmt.Errorf("the status is %+v", s)
		}
		return nil
	})
	for _, listed := range query[[]diskView](r, "disk", "list") {
		for _, d := range r.disks() {
			if d.Point == listed.Path {
				d.id = listed.ID
			}
		}
	}
}

// addServer adds a server on file systems that faults can hang and revert.
func (r *run) addServer(c *rig.Cluster) {
	n := new(node)
	r.nodes = append(r.nodes, n)
	name := fmt.Sprint("n", len(r.nodes))
	o := cluster.Options{Dir: filepath.Join(r.Dir, name), Node: name, Rack: "rack-" + name, Ports: &ports}
	if name == bufferedNode {
		o.Flags = []string{"--io-mode", "buffered"}
	}
	r.Must(os.Mkdir(o.Dir, 0o700))
	var err error
	n.data, err = loopdisk.New(filepath.Join(o.Dir, "data"), dataSize)
	r.Must(err)
	newDisk := loopdisk.New
	if name == pacedNode {
		newDisk = loopdisk.NewPaced
	}
	for _, name := range []string{"a", "b"} {
		d, err := newDisk(filepath.Join(o.Dir, name), diskSize)
		r.Must(err)
		n.disks, o.Disks = append(n.disks, &disk{Disk: d, node: n}), append(o.Disks, d.Point)
	}
	n.Server, err = c.Join(r.Ctx, o)
	r.Must(err)
	n.rack = n.In
	r.watchServer(n)
}

func (r *run) startServer(n *node) {
	r.Must(n.Start(r.Ctx))
	r.watchServer(n)
}

// watchServer fails the run if a server exits by itself.
func (r *run) watchServer(n *node) {
	pid, exited := int64(n.PID()), n.Exited()
	n.running.Store(pid)
	r.Start(func() {
		select {
		case <-exited:
			if n.running.Load() == pid {
				r.Failf("%s has exited: see %s", n.Node, n.LogPath())
			}
		case <-r.Ctx.Done():
		}
	})
}

func (n *node) kill() {
	n.running.Store(0)
	n.Kill()
}

// node returns nil if no server has the name.
func (r *run) node(name string) *node {
	for _, n := range r.nodes {
		if n.Node == name {
			return n
		}
	}
	return nil
}

func (r *run) disks() (all []*disk) {
	for _, n := range r.nodes {
		all = append(all, n.disks...)
	}
	return all
}

func (r *run) disk(id string) *disk {
	for _, d := range r.disks() {
		if d.id == id {
			return d
		}
	}
	r.Failf("the cluster names an unknown disk %q", id)
	return nil
}

func (r *run) resumeDisks() {
	for _, n := range r.nodes {
		for _, d := range n.fileSystems() {
			if err := d.Resume(); err != nil {
				r.t.Error(err)
			}
		}
	}
}

func (r *run) stopCluster() {
	for _, n := range r.nodes {
		if n.Server != nil {
			n.kill()
		}
		for _, d := range n.fileSystems() {
			if err := d.Close(); err != nil {
				r.t.Error(err)
			}
		}
	}
}

func (r *run) saveEvidence() (status string) {
	var metrics []string
	for _, n := range r.nodes {
		if n.Server != nil {
			metrics = append(metrics, fmt.Sprintf("%s:%d", n.Host(), ports.HTTP))
		}
	}
	return r.SaveEvidence("--metrics", strings.Join(metrics, ","))
}
