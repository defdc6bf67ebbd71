package months

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
	raftclient "github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

const (
	// With one rack more than replicas, every server's data can be rebuilt or drained.
	servers  = 4
	diskSize = 200 * mib // about the capacity that Gabion reports
	// A first write needs a free extent, and the default would be a third of a disk. With this size,
	// the largest volume is still one extent group, as the model assumes.
	extentSize = 8 * mib
	consumer   = "app"

	// These stand for the chart's day and ten minutes.
	retention    = 3 * time.Minute
	rebuildAfter = 8 * time.Second
)

// machines are the processes and disks of a cluster.
type machines struct {
	rig    *rig.Cluster
	nodes  []*node
	disks  []*disk
	api    *raftclient.Client
	plugin *grpc.ClientConn
}

type node struct {
	*cluster.Server
	stopped, cordoned, vacated bool
}

type disk struct {
	id, path       string
	node           *node
	capacity       int64
	empty          int64 // what its file system used at first
	dead, draining bool
	foreign        int64         // the size of another program's file
	account        *metapb.Space // the cluster's own, which no rule relies on
	neededAt       time.Time     // when it last had a reason to give up deleted data
}

func (d *disk) String() string { return d.node.Node + ":" + filepath.Base(d.path) }

func (d *disk) works() bool { return !d.dead && !d.node.stopped }

// accepts reports whether the disk may get new replicas.
func (d *disk) accepts() bool { return d.works() && !d.draining && !d.node.cordoned && !d.node.vacated }

// bytes returns a fraction of the capacity.
func (d *disk) bytes(level float64) int64 { return int64(level * float64(d.capacity)) }

// used asks the file system, and not the product.
func (d *disk) used() int64 {
	var fs unix.Statfs_t
	if unix.Statfs(d.path, &fs) != nil {
		return 0 // it is dead
	}
	return int64(fs.Blocks-fs.Bavail) * fs.Bsize
}

// memory returns a path in a tmpfs, where a busy host disk cannot delay a request.
func (w *world) memory(name string) string { return filepath.Join(w.Dir, "memory", name) }

func (w *world) startCluster() {
	w.Must(os.Mkdir(w.memory(""), 0o700))
	w.Must(unix.Mount("tmpfs", w.memory(""), "tmpfs", 0, "mode=700"))
	w.Must(os.Mkdir(w.memory("backups"), 0o700))
	if *seedFlag%2 == 1 {
		w.startOldRepository()
	}
	w.rig = rig.New(rig.Spec{TLS: true, BootstrapFlags: []string{fmt.Sprint("--extent-size=", extentSize)}, Flags: []string{
		"--fault-injection", // for schedules of seconds
		fmt.Sprint("--delete-retention=", retention), fmt.Sprint("--rebuild-after=", rebuildAfter),
	}})
	w.Servers = w.rig.Addresses
	for i, fs := range [servers]string{"xfs", "ext4", oneOf(w, "xfs", "ext4"), "xfs"} {
		n, name, port := new(node), fmt.Sprint("n", i+1), 7400+10*i
		w.Must(os.Mkdir(w.memory(name), 0o700))
		w.Must(os.Symlink(filepath.Join(w.Dir, name+".log"), w.memory(name+"/server.log")))
		var err error
		n.Server, err = w.rig.Join(w.Ctx, cluster.Options{
			Dir: w.memory(name), Disks: []string{w.newDisk(n, fs).path}, Flags: []string{"--backup-targets=" + w.writeTargets(name)},
			Ports: &cluster.Ports{Metadata: port, Raft: port + 1, Replica: port + 2, NBD: port + 3, HTTP: port + 4},
		})
		w.Must(err)
		w.nodes = append(w.nodes, n)
	}
	_, err := w.nodes[0].CLI(w.Ctx, "credentials", "create", "admin:months", "--file", string(w.Credentials()))
	w.Must(err)
	_, err = w.nodes[0].CLI(w.Ctx, "backup", "policy", "set", "--schedule", "none") // or the status warns of missing backups
	w.Must(err)
	w.api, err = raftclient.Dial(w.Servers(), raftclient.WithTLS(w.Credentials()))
	w.Must(err)
	w.awaitDisks()
	w.startPlugin()
}

// newDisk mounts an empty file system. The sizes allow for the journals.
func (w *world) newDisk(n *node, fs string) *disk {
	d := &disk{node: n, path: w.memory(w.newName(fs))}
	size, options := int64(rig.SmallestXFS), []string{"-d", "agcount=2", "-l", "size=96m"}
	if fs == "ext4" {
		size, options = diskSize+11*mib, []string{"-J", "size=4", "-b", "4096", "-m", "0", "-N", "8192"}
	}
	w.Must(loopdisk.Mount(d.path+".img", d.path, fs, size, options...))
	w.Must(os.Remove(d.path + ".img")) // the mount keeps it
	d.empty, w.disks = d.used(), append(w.disks, d)
	return d
}

func (w *world) discardDisk(d *disk) {
	w.disks = those(w.disks, func(other *disk) bool { return other != d })
	w.Must(unix.Unmount(d.path, unix.MNT_DETACH))
}

// awaitDisks waits until the cluster knows which disks work.
func (w *world) awaitDisks() {
	w.await(truthful, func() error {
		for _, d := range w.disks {
			if w.seen.online[d] != d.works() {
				return fmt.Errorf("disk %v is listed as working: %t", d, !d.works())
			}
		}
		return nil
	})
}

// startPlugin runs the CSI controller of the binary under test.
func (w *world) startPlugin() {
	credentials, endpoint := w.memory("controller.pem"), "unix://"+w.memory("csi.sock")
	w.do("credentials create", "controller:months", "--file", credentials)
	_, err := w.api.RegisterConsumer(w.Ctx, &metapb.Consumer{Name: consumer, Rack: "r1", MaxVolumes: 250})
	w.Must(err)
	log, err := os.Create(filepath.Join(w.Dir, "csi.log"))
	w.Must(err)
	cmd := exec.CommandContext(w.Ctx, w.nodes[0].Binary, "csi", "--mode=controller", "--endpoint", endpoint,
		"--credentials", credentials, "--server", strings.Join(w.Servers(), ","))
	cmd.Stderr, cmd.SysProcAttr = log, &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	w.Start(func() {
		defer log.Close()
		w.Must(serversRun.broken("the CSI controller has ended: %v", cmd.Run()))
	})
	w.plugin, err = grpc.NewClient(endpoint, grpc.WithTransportCredentials(insecure.NewCredentials()))
	w.Must(err)
}

func (w *world) stopServer(n *node) {
	n.stopped = true
	if w.oneIn(2) {
		w.Note("killing %s", n.Node)
		n.Kill()
		return
	}
	w.Note("stopping %s", n.Node)
	if err := n.Stop(); err != nil {
		w.Must(finishes.broken("stopping %s: %v", n.Node, err))
	}
}

func (w *world) startServer(n *node) {
	w.Note("starting %s", n.Node)
	n.Disks = nil
	for _, d := range w.disksOf(n) {
		n.Disks = append(n.Disks, d.path)
	}
	if err := n.Start(w.Ctx); err != nil {
		w.Must(serversRun.broken("starting %s: %v", n.Node, err))
	}
	n.stopped = false
	w.awaitDisks()
}

func (w *world) disksOf(n *node) []*disk {
	return those(w.disks, func(d *disk) bool { return d.node == n })
}

func (w *world) stopCluster() {
	if w.plugin != nil {
		_ = w.plugin.Close()
	}
	if w.api != nil {
		_ = w.api.Close()
	}
	if w.rig != nil {
		testkit.Check(w.t, errors.Join(w.rig.Close(), unix.Unmount(w.memory(""), unix.MNT_DETACH)))
	}
}
