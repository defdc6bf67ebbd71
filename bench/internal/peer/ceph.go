package peer

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"syscall"
	"time"
)

const (
	cephPool = "bench"
	// cephDeviceSize is the size of an OSD's sparse file. Only what BlueStore writes occupies space.
	cephDeviceSize = 64 << 30
	// cephTimeout bounds each command, because Ceph's clients wait for ever.
	cephTimeout = 3 * time.Minute
	// cephClusterID can be constant, because each cluster has its own monitor address.
	cephClusterID = "67616269-6f6e-4000-8000-62656e636800"
)

// cephConfig takes the cluster's id, the monitor's address, the peer's directory, the number of
// replicas and the size of a device.
const cephConfig = `[global]
fsid = %[1]s
mon host = %[2]s
mon data = %[3]s/mon
run dir = %[3]s
crash dir = %[3]s
admin socket = ""
log file = ""
mon cluster log to file = false
mon data avail crit = 0
auth cluster required = none
auth service required = none
auth client required = none
ms bind msgr1 = false

# A write needs every replica, so a run cannot go on with fewer.
osd pool default size = %[4]d
osd pool default min size = %[4]d
osd pool default pg autoscale mode = off
osd crush chooseleaf type = 0
mon allow pool size one = true

# The client acknowledges no write from its own memory.
rbd cache = false

# Even the in-memory log costs time on every request.
debug ms = 0/0
debug osd = 0/0
debug optracker = 0/0
debug bluestore = 0/0
debug bluefs = 0/0
debug bdev = 0/0
debug rocksdb = 0/0

[osd]
public addr = 127.0.0.1
cluster addr = 127.0.0.1
osd objectstore = bluestore
osd memory target = 1073741824
osd enable op tracker = false
osd scrub load threshold = 0
bluestore block size = %[5]d
bluestore debug enforce settings = ssd
# Best fit reuses freed space. First fit would touch the whole file, which may be in memory.
bluestore avl alloc bf free pct = 100
`

// Ceph is a private Ceph cluster on loopback: one monitor, and one BlueStore OSD for each replica.
// fio reaches its RBD images through librbd.
type Ceph struct {
	dir     string
	daemons []*exec.Cmd // the monitor is the first
}

// Start implements Peer.
func (c *Ceph) Start(ctx context.Context, s Setup) (Info, error) {
	if err := requirePrograms("ceph", "ceph-mon", "ceph-osd", "rbd"); err != nil {
		return Info{}, fmt.Errorf("%w; .ci/ceph provides it", err)
	}
	c.dir = s.Dir
	if err := c.startMonitor(ctx, s.Replicas); err != nil {
		return Info{}, err
	}
	for id := range s.Replicas {
		if err := c.startOSD(ctx, id, s.Disks); err != nil {
			return Info{}, err
		}
	}
	if err := c.run(ctx, "ceph", "osd", "pool", "create", cephPool, "32"); err != nil {
		return Info{}, err
	}
	// This writes to the pool, and so waits until the OSDs are up.
	if err := c.run(ctx, "rbd", "pool", "init", cephPool); err != nil {
		return Info{}, err
	}
	version := FirstLine("ceph-osd", "--version")
	return Info{Version: version, Replicas: s.Replicas, Durability: "durable when acknowledged", SyncsAll: true, TLS: Off, Checksums: On}, nil
}

func (c *Ceph) startMonitor(ctx context.Context, replicas int) error {
	port, err := freePort()
	if err != nil {
		return err
	}
	address := "[v2:127.0.0.1:" + port + "]"
	config := fmt.Appendf(nil, cephConfig, cephClusterID, address, c.dir, replicas, cephDeviceSize)
	if err := os.WriteFile(c.config(), config, 0o600); err != nil {
		return err
	}
	return c.startDaemon(ctx, "ceph-mon", "a", "--public-addrv", address)
}

func (c *Ceph) startOSD(ctx context.Context, id int, disks Disks) error {
	data, err := disks.New(ctx)
	if err != nil {
		return err
	}
	uuid := fmt.Sprintf("00000000-0000-4000-8000-%012d", id+1)
	if err := c.run(ctx, "ceph", "osd", "new", uuid, strconv.Itoa(id)); err != nil {
		return err
	}
	return c.startDaemon(ctx, "ceph-osd", strconv.Itoa(id), "--osd-uuid", uuid, "--osd-data", data)
}

// startDaemon formats a daemon's store and starts the daemon.
func (c *Ceph) startDaemon(ctx context.Context, program, id string, args ...string) error {
	args = append([]string{"--id", id}, args...)
	if err := c.run(ctx, program, append(args, "--mkfs")...); err != nil {
		return err
	}
	log, err := os.Create(filepath.Join(c.dir, program+"."+id+".log"))
	if err != nil {
		return err
	}
	defer func() { _ = log.Close() }() // the daemon has its own descriptor
	cmd := exec.Command(program, append(args, "--foreground")...)
	cmd.Env = append(os.Environ(), c.env()...)
	cmd.Stdout, cmd.Stderr = log, log
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setpgid: true}
	if err := cmd.Start(); err != nil {
		return err
	}
	c.daemons = append(c.daemons, cmd)
	return nil
}

func (c *Ceph) config() string { return filepath.Join(c.dir, "ceph.conf") }

// env points Ceph's programs at this cluster, even if the user's environment names another.
func (c *Ceph) env() []string { return []string{"CEPH_CONF=" + c.config(), "CEPH_ARGS="} }

// logs returns the end of each daemon's output.
func (c *Ceph) logs() string {
	var all []byte
	files, _ := filepath.Glob(filepath.Join(c.dir, "*.log"))
	for _, file := range files {
		if text, _ := os.ReadFile(file); len(text) > 0 {
			all = fmt.Appendf(all, "\n%s ends with:\n%s", filepath.Base(file), text[max(0, len(text)-1000):])
		}
	}
	return string(all)
}

// run runs one of Ceph's programs against this cluster.
func (c *Ceph) run(ctx context.Context, program string, args ...string) error {
	ctx, cancel := context.WithTimeout(ctx, cephTimeout)
	defer cancel()
	if err := Run(ctx, "env", slices.Concat(c.env(), []string{program}, args)...); err != nil {
		return fmt.Errorf("%w%s", errors.Join(context.Cause(ctx), err), c.logs())
	}
	return nil
}

// Create implements Peer.
func (c *Ceph) Create(ctx context.Context, name string, size int64) (Volume, error) {
	image := rbdImage{c, name}
	if err := c.run(ctx, "rbd", "create", "--size", fmt.Sprint(size, "B"), image.spec()); err != nil {
		return nil, err
	}
	return image, nil
}

// Stop kills the daemons, because their data is of no further use.
func (c *Ceph) Stop() error {
	var errs []error
	for _, daemon := range c.daemons {
		errs = append(errs, daemon.Process.Kill())
		_ = daemon.Wait() // it ends with the signal
	}
	c.daemons = nil
	return errors.Join(errs...)
}

type rbdImage struct {
	cluster *Ceph
	name    string
}

func (i rbdImage) spec() string { return cephPool + "/" + i.name }

func (i rbdImage) Target() Target {
	t := Target{
		Options: []string{"ioengine=rbd", "clientname=admin", "pool=" + cephPool, "rbdname=" + i.name},
		Env:     i.cluster.env(),
	}
	for _, daemon := range i.cluster.daemons {
		t.PIDs = append(t.PIDs, daemon.Process.Pid)
	}
	return t
}

// WriteThrough has nothing to do, because BlueStore has no other mode.
func (rbdImage) WriteThrough(context.Context) error { return nil }

func (i rbdImage) Snapshot(ctx context.Context, name string) error {
	return i.cluster.run(ctx, "rbd", "snap", "create", i.spec()+"@"+name)
}

func (i rbdImage) DeleteSnapshot(ctx context.Context, name string) error {
	return i.cluster.run(ctx, "rbd", "snap", "rm", i.spec()+"@"+name)
}

func (i rbdImage) Delete(ctx context.Context) error {
	if err := i.cluster.run(ctx, "rbd", "snap", "purge", i.spec()); err != nil {
		return err
	}
	return i.cluster.run(ctx, "rbd", "rm", i.spec())
}
