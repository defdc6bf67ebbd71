// Package demo is `gabion demo`. It starts servers as child processes, corrupts a replica, kills
// servers under load, adds another, and verifies the data.
package demo

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/url"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/process"
	nbd "github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/credentials"
)

// tour is one run of the demo.
type tour struct {
	servers string
	timeout time.Duration
	screen  *screen
	cluster cluster
	keep    bool
	page    page

	admin  *credentials.Source // of the first server
	access apiclient.NBDAccess

	volume *metapb.Volume
	uri    string
	qemu   *apiclient.QEMUOptions
	disk   *nbd.Client
	size   int64 // of the pattern, in bytes
	seed   uint64
	round  uint64 // which version of the pattern the volume holds
}

const (
	tourName = "tour"
	tourSize = 1 << 30
	tourGrow = 2 << 30
	chunk    = 1 << 20
	streams  = 8

	tourReplicas = 3
)

// Config holds the options of `gabion demo`.
type Config struct {
	Out     io.Writer
	Bytes   int64         // how much to write and verify
	Keep    bool          // leave the cluster running
	Timeout time.Duration // for each metadata call; 0: none
}

// Run runs the demo. It starts the servers by executing the running binary.
func Run(ctx context.Context, config Config) (err error) {
	amount, keep := config.Bytes, config.Keep
	if !keep {
		runtime.LockOSThread() // the servers die with the thread that started them
	}
	if amount < 8*chunk || amount > tourSize {
		return process.Usagef("--write %s: must be at least 8MiB and at most 1GiB", block.FormatSize(amount))
	}
	dir, err := os.MkdirTemp("", "gabion-demo-")
	if err != nil {
		return err
	}
	t := &tour{timeout: config.Timeout, screen: newScreen(config.Out), keep: keep, seed: uint64(time.Now().UnixNano())}
	defer func() {
		if keep && err == nil {
			return
		}
		for _, c := range t.cluster {
			err = errors.Join(err, c.kill()) // a no-op after a graceful shutdown
		}
		err = errors.Join(err, os.RemoveAll(dir))
	}()
	if t.cluster, err = newCluster(dir, keep); err != nil {
		return err
	}
	t.servers = t.cluster.metadata()
	t.access = apiclient.NBDAccess{TLS: true, Dir: filepath.Join(dir, "client")}
	if t.size, err = patternSize(dir, amount, int64(len(t.cluster))); err != nil {
		return err
	}
	t.screen.say("Gabion in half a minute: four servers in three simulated racks, in %s\n", dir)
	for _, step := range t.steps() {
		if err := t.screen.step(step.name, func() (string, error) { return step.do(ctx) }); err != nil {
			return err
		}
	}
	if keep {
		t.printNextSteps(dir)
	}
	return nil
}

func (t *tour) withClient(ctx context.Context, f func(context.Context, *client.Client) error) error {
	return apiclient.WithClient(ctx, t.servers, t.timeout, t.admin.CommandOptions, f)
}

// call makes one call of the metadata API, such as metapb.MetadataClient.Detach.
func call[In, Out proto.Message](ctx context.Context, t *tour, method func(metapb.MetadataClient, context.Context, In, ...grpc.CallOption) (Out, error), in In) (out Out, err error) {
	err = t.withClient(ctx, func(ctx context.Context, c *client.Client) (err error) {
		out, err = method(c, ctx, in)
		return err
	})
	return out, err
}

type tourStep struct {
	name string
	do   func(context.Context) (string, error)
}

func (t *tour) steps() []tourStep {
	amount, primary, secondary := block.FormatSize(t.size), t.cluster.primary(), t.cluster.secondary()
	lastServer := t.cluster.lastServer()
	all := []tourStep{
		{"gabion server --bootstrap", t.bootstrap},
		{"gabion token create", t.createToken},
		{"gabion server --join, twice", t.join},
		{"gabion volume create " + tourName + " --size 1GiB --rack " + primary.rack, t.create},
		{"gabion attach " + tourName, t.attach},
		{"write " + amount, t.write},
		{"verify " + amount, t.verify},
		{"gabion volume resize " + tourName + " --size 2GiB", t.grow},
		{"gabion status", t.status},
		{"corrupt a block in the image file on " + primary.name, t.corrupt},
		{"read that block", t.readCorrupt},
		{"verify the replica on " + primary.name, t.verifyRepair},
		{"kill -9 " + secondary.name + " (a secondary) during writes", func(context.Context) (string, error) { return t.killUnderLoad(secondary) }},
		{"gabion server --node " + secondary.name + ", again", func(ctx context.Context) (string, error) { return t.resync(ctx, secondary) }},
		{"verify the replica on " + secondary.name, func(ctx context.Context) (string, error) { return t.verifyReplica(ctx, secondary) }},
		{"kill -9 " + primary.name + " (the primary) during writes", func(context.Context) (string, error) { return t.killUnderLoad(primary) }},
		{"verify " + amount + " through another server", t.verify},
		{"gabion server --node " + primary.name + ", again", func(ctx context.Context) (string, error) { return t.resync(ctx, primary) }},
		{"gabion server --join, once more", t.addServer},
		{"wait for " + lastServer.name + " to take its share", t.awaitMove},
	}
	if t.keep {
		return append(all, tourStep{"gabion ui", t.servePage})
	}
	return append(all,
		tourStep{"gabion detach " + tourName, t.detach},
		tourStep{"gabion volume delete " + tourName, t.remove},
		tourStep{"SIGTERM to the servers", t.stop},
	)
}

func (t *tour) bootstrap(ctx context.Context) (_ string, err error) {
	first := t.cluster[0]
	if err := first.start(ctx); err != nil {
		return "", err
	}
	t.admin, err = credentials.Find(ctx, "", []string{first.metadata()})
	return fmt.Sprintf("%s, with a disk, in rack %s", first.name, first.rack), err
}

func (t *tour) createToken(ctx context.Context) (string, error) {
	return "valid for an hour; it pins the new CA", t.withClient(ctx, func(ctx context.Context, c *client.Client) error {
		token, _, err := credentials.CreateJoinToken(ctx, c, time.Hour)
		for _, joining := range t.cluster[1:] {
			joining.token = token.Reveal()
		}
		return err
	})
}

func (t *tour) join(ctx context.Context) (string, error) {
	var joined []string
	for _, c := range t.cluster.initialServers()[1:] {
		if err := c.start(ctx); err != nil {
			return "", err
		}
		joined = append(joined, fmt.Sprintf("%s in rack %s", c.name, c.rack))
	}
	return strings.Join(joined, ", "), nil
}

// create requests the rack of the intended primary, so that the cluster chooses that server.
func (t *tour) create(ctx context.Context) (_ string, err error) {
	t.volume, err = call(ctx, t, metapb.MetadataClient.CreateVolume, &metapb.CreateVolumeRequest{
		Name: tourName, Size: tourSize, Racks: []string{t.cluster.primary().rack}, Policy: &metapb.Policy{Replicas: tourReplicas},
	})
	return "three replicas, no space used yet", err
}

func (t *tour) attach(ctx context.Context) (string, error) {
	err := t.withClient(ctx, func(ctx context.Context, c *client.Client) error {
		r, err := c.Attach(ctx, &metapb.AttachRequest{Volume: &metapb.VolumeRef{Id: t.volume.GetId()}, Node: tourName})
		if err != nil {
			return err
		}
		if len(r.GetEndpoints()) == 0 {
			return fmt.Errorf("%w: no server can serve volume %s now", block.ErrUnavailable, tourName)
		}
		t.uri, t.qemu = t.access.URI(r, r.GetEndpoints()[0]), t.access.QEMU(r, r.GetEndpoints()[0])
		if err := os.Mkdir(t.access.Dir, 0o700); err != nil {
			return err
		}
		return credentials.At(t.access.Dir).Issue(ctx, c, &metapb.Identity{Role: metapb.Identity_NODE, Name: tourName}, 0)
	})
	if err != nil {
		return "", err
	}
	return "over TLS, as node:" + tourName, t.connect(ctx)
}

// connect opens the volume at the server in the URI, with the other servers as fallbacks.
func (t *tour) connect(ctx context.Context) error {
	target, err := nbd.ParseURI(t.uri)
	if err != nil {
		return err
	}
	all := []nbd.Target{target}
	for _, c := range t.cluster {
		if c.nbd() != target.Address {
			all = append(all, nbd.Target{Network: "tcp", Address: c.nbd(), Export: target.Export, TLS: target.TLS})
		}
	}
	t.disk, err = nbd.Follow(ctx, all, nbd.Config{RetryTimeout: time.Minute})
	return err
}

func (t *tour) write(ctx context.Context) (string, error) {
	p := t.screen.meter("writing", t.size)
	err := chunks(ctx, t.size, func(off int64, buf []byte) error {
		t.pattern(buf, off, t.round)
		if _, err := t.disk.WriteAt(buf, off); err != nil {
			return err
		}
		p.add(chunk)
		return nil
	})
	if err == nil {
		err = t.disk.Flush()
	}
	return p.done() + ", flushed", err
}

func (t *tour) verify(ctx context.Context) (string, error) {
	p := t.screen.meter("verifying", t.size)
	err := chunks(ctx, t.size, func(off int64, buf []byte) error {
		if _, err := t.disk.ReadAt(buf, off); err != nil {
			return err
		}
		p.add(chunk)
		return t.compare(buf, off, t.round)
	})
	return p.done(), err
}

func (t *tour) grow(ctx context.Context) (_ string, err error) {
	t.volume, err = call(ctx, t, metapb.MetadataClient.ResizeVolume, &metapb.ResizeVolumeRequest{Volume: &metapb.VolumeRef{Id: t.volume.GetId()}, Size: tourGrow})
	return "while it is connected", err
}

func (t *tour) status(ctx context.Context) (string, error) {
	s, err := call(ctx, t, metapb.MetadataClient.GetStatus, &metapb.GetStatusRequest{})
	if err != nil {
		return "", err
	}
	health := "all is well"
	if len(s.Conditions) > 0 {
		health = s.Conditions[0].Problem
	}
	return fmt.Sprintf("%s; %d of %d servers up; TLS %s", health, s.NodesUp, s.Nodes, s.GetTlsMode().Text()), nil
}

func (t *tour) detach(ctx context.Context) (string, error) {
	closing := t.disk.Close()
	_, err := call(ctx, t, metapb.MetadataClient.Detach, &metapb.DetachRequest{Volume: &metapb.VolumeRef{Id: t.volume.GetId()}, Node: tourName})
	return "its URI is no longer valid", errors.Join(closing, err)
}

func (t *tour) remove(ctx context.Context) (string, error) {
	_, err := call(ctx, t, metapb.MetadataClient.DeleteVolume, &metapb.DeleteVolumeRequest{Volume: &metapb.VolumeRef{Id: t.volume.GetId()}})
	return "it can be undeleted for a day", err
}

func (t *tour) stop(context.Context) (string, error) {
	for _, c := range slices.Backward(t.cluster) {
		if err := c.stop(); err != nil {
			return "", err
		}
	}
	return "shut down cleanly", nil
}

// printNextSteps explains how to use and stop the cluster that --keep leaves running.
func (t *tour) printNextSteps(dir string) {
	u, err := url.Parse(t.uri)
	if err != nil {
		return
	}
	t.screen.say(`
The servers and the web page keep running (processes %[1]s, directory %[2]s).
Open %[8]s in a browser, and try:

  export GABION_SERVER=%[3]s
  gabion status
  URI='%[4]s'
  nbdinfo "$URI"
  qemu-img info %[7]s
  nbdcopy --progress "$URI" %[2]s/copy.img
  sudo nbd-client -unix %[5]s -N %[6]s /dev/nbd0

Stop them with: kill %[1]s; rm -r %[2]s`,
		fmt.Sprintf("%s %d", t.cluster.pids(), t.page.pid), dir, t.servers, t.uri, t.cluster.primary().socket(), u.Path[1:], t.qemu.CommandLine(), t.page.url)
}
