package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	"github.com/gabion-storage/gabion/test/cluster"
)

const volumeName = "bench"

// gabion is a cluster with one volume. Each replica has its own server, disk and rack.
type gabion struct {
	name, binary, mode string
	copies             int
	memory             bool // use in-memory file systems as disks, not directories
	tcp                bool // the client uses TCP, not the UNIX socket
	tls                bool // every connection uses TLS

	serverFlags, volumeFlags []string

	servers []*cluster.Server // the first is the volume's primary
	mounts  []string
}

func (g *gabion) Name() string    { return g.name }
func (g *gabion) Version() string { return firstLine(g.binary, "version") }

func (g *gabion) Start(ctx context.Context, dir string, size int64) (Target, error) {
	var t Target
	for i := range g.copies {
		s, err := g.addServer(ctx, dir, fmt.Sprint("r", i+1), size)
		if err != nil {
			return t, err
		}
		t.PIDs = append(t.PIDs, s.PID())
	}
	policy := append([]string{"--replicas", fmt.Sprint(g.copies), "--rack", "r1", "--durability", "flush"}, g.volumeFlags...)
	err := g.servers[0].CreateVolume(ctx, volumeName, fmt.Sprint(size), policy...)
	if err != nil {
		return t, err
	}
	if g.tls {
		t.Home = filepath.Join(dir, "client")
		t.URI, err = g.attachWithTLS(ctx, t.Home)
		return t, err
	}
	uris, err := g.servers[0].Attach(ctx, volumeName)
	if t.URI = uris.Socket; g.tcp {
		t.URI = uris.TCP
	}
	return t, err
}

// addServer starts the next server, with room for a volume of size bytes.
func (g *gabion) addServer(ctx context.Context, dir, rack string, size int64) (*cluster.Server, error) {
	node := fmt.Sprint("n", len(g.servers)+1)
	o := cluster.Options{Binary: g.binary, Dir: filepath.Join(dir, node), Node: node, Rack: rack, TLS: g.tls, Flags: append([]string{"--io-mode", g.mode}, g.serverFlags...)}
	if g.memory {
		mount, err := g.mount(ctx, filepath.Join(o.Dir, "disk"), size)
		if err != nil {
			return nil, err
		}
		o.Disks = []string{filepath.Join(mount, "gabion")}
	}
	if len(g.servers) > 0 {
		o.Join = g.servers[0].MetadataAddress()
	}
	if len(g.servers) > 0 && g.tls {
		token, err := g.servers[0].CreateToken(ctx)
		if err != nil {
			return nil, err
		}
		o.Token = token
	}
	s, err := cluster.Start(ctx, o)
	if err == nil {
		g.servers = append(g.servers, s)
	}
	return s, err
}

// mount mounts at dir a new XFS that has room for a volume of size bytes.
func (g *gabion) mount(ctx context.Context, dir string, size int64) (string, error) {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return "", err
	}
	image, err := os.CreateTemp("/dev/shm", "gabion-bench-")
	if err != nil {
		return "", err
	}
	defer func() { _ = os.Remove(image.Name()) }() // the mount keeps the unlinked image alive
	if err := errors.Join(image.Truncate(2*size+1<<30), image.Close()); err != nil {
		return "", err
	}
	for _, command := range [][]string{{"mkfs.xfs", "-q", image.Name()}, {"mount", "-o", "loop", image.Name(), dir}} {
		if out, err := exec.CommandContext(ctx, command[0], command[1:]...).CombinedOutput(); err != nil {
			return "", fmt.Errorf("%s: %w: %s", strings.Join(command, " "), err, out)
		}
	}
	g.mounts = append(g.mounts, dir)
	return dir, nil
}

// Stop also checks that all replicas stayed in sync until the end of the measurement.
func (g *gabion) Stop() error {
	var errs []error
	if len(g.servers) == g.copies {
		errs = append(errs, g.whole())
	}
	for _, s := range g.servers {
		errs = append(errs, s.Stop())
	}
	for _, dir := range g.mounts {
		if out, err := exec.Command("umount", dir).CombinedOutput(); err != nil {
			errs = append(errs, fmt.Errorf("umount %s: %w: %s", dir, err, out))
		}
	}
	g.servers, g.mounts = nil, nil
	return errors.Join(errs...)
}

func (g *gabion) whole() error {
	_, metrics, err := g.servers[0].Get(context.Background(), "/metrics")
	if err != nil {
		return err
	}
	for line := range strings.Lines(metrics) {
		if strings.HasPrefix(line, "gabion_volume_members{") && strings.Contains(line, `state="in"`) {
			if _, n, _ := strings.Cut(strings.TrimSpace(line), "} "); n != fmt.Sprint(g.copies) {
				return fmt.Errorf("%s: the volume finished with %s of %d replicas in sync", g.name, n, g.copies)
			}
			return nil
		}
	}
	return fmt.Errorf("%s: the volume is no longer open", g.name)
}
