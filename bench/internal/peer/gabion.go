package peer

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/gabion-storage/gabion/bench/internal/delayenv"
	"github.com/gabion-storage/gabion/test/cluster"
)

// Gabion is a cluster in which each replica has its own server, disk and rack.
type Gabion struct {
	Binary      string
	IOMode      string // the servers' --io-mode
	Durability  string // of new volumes; default: flush
	Checksums   bool   // ignored if the binary has none
	TCP         bool   // the usual transport is TCP, not the UNIX socket
	TLS         bool   // every connection uses TLS; implies TCP
	Moves       bool   // the cluster may move data, and spread the primaries
	ServerFlags []string

	// Servers are the running servers. The first is on the client's host, and is the primary of every volume.
	Servers []*cluster.Server

	setup       Setup
	volumeFlags []string
	volumes     atomic.Int32 // created and not yet deleted
}

// Start implements Peer.
func (g *Gabion) Start(ctx context.Context, s Setup) (Info, error) {
	help, err := exec.CommandContext(ctx, g.Binary, "volume", "create", "--help").Output()
	if err != nil {
		return Info{}, fmt.Errorf("running %s: %w", g.Binary, err)
	}
	if g.Durability == "" {
		g.Durability = "flush"
	}
	g.setup = s
	g.volumeFlags = []string{"--replicas", fmt.Sprint(s.Replicas)}
	checksums := Off
	if strings.Contains(string(help), "--checksums") {
		g.volumeFlags = append(g.volumeFlags, fmt.Sprint("--checksums=", g.Checksums))
		if g.Checksums {
			checksums = On
		}
	}
	for i := range s.Replicas {
		if _, err := g.AddServer(ctx, fmt.Sprint("r", i+1)); err != nil {
			return Info{}, err
		}
	}
	if !g.Moves { // the first release has neither balancing nor this command
		if _, err := g.Servers[0].CLI(ctx, "rebalance", "pause"); err != nil && !strings.Contains(err.Error(), "no command") {
			return Info{}, err
		}
	}
	return Info{
		Version:    FirstLine(g.Binary, "version"),
		Replicas:   s.Replicas,
		Durability: fmt.Sprintf("durable after a flush; %s I/O; checksums %s", g.IOMode, checksums),
		TLS:        featureOf(&g.TLS),
		Checksums:  checksums,
	}, nil
}

// AddServer starts another server, with a new disk.
func (g *Gabion) AddServer(ctx context.Context, rack string) (*cluster.Server, error) {
	disk, err := g.setup.Disks.New(ctx)
	if err != nil {
		return nil, err
	}
	node := fmt.Sprint("n", len(g.Servers)+1)
	o := cluster.Options{
		Binary: g.Binary, Dir: filepath.Join(g.setup.Dir, node), Node: node, Rack: rack, TLS: g.TLS,
		Disks: []string{filepath.Join(disk, "gabion")},
		Flags: append([]string{"--io-mode", g.IOMode}, g.ServerFlags...),
	}
	if o.In, err = hostOf(len(g.Servers)); err != nil {
		return nil, err
	}
	if len(g.Servers) > 0 {
		o.Join = g.Servers[0].MetadataAddress()
	}
	if len(g.Servers) > 0 && g.TLS {
		if o.Token, err = g.Servers[0].CreateToken(ctx); err != nil {
			return nil, err
		}
	}
	s, err := cluster.Start(ctx, o)
	if err == nil {
		g.Servers = append(g.Servers, s)
	}
	return s, err
}

// hostOf returns the host of the server with an index, or nil outside bench/delay.
func hostOf(server int) (*cluster.Rack, error) {
	pids, err := delayenv.Processes()
	if len(pids) == 0 {
		return nil, err
	}
	host := server % len(pids)
	holder, err := os.FindProcess(pids[host])
	return cluster.RackOf(holder, delayenv.Address(host).String()), err
}

// Stop implements Peer.
func (g *Gabion) Stop() (err error) {
	for _, s := range slices.Backward(g.Servers) {
		err = errors.Join(err, s.Stop())
	}
	g.Servers = nil
	return err
}

// Create implements Peer.
func (g *Gabion) Create(ctx context.Context, name string, size int64) (Volume, error) {
	uris, err := g.create(ctx, name, size, g.Durability)
	if err != nil {
		return nil, err
	}
	g.volumes.Add(1)
	return &gabionVolume{cluster: g, name: name, size: size, uris: uris}, nil
}

// create creates a volume and attaches it.
func (g *Gabion) create(ctx context.Context, name string, size int64, durability string) (cluster.URIs, error) {
	first := g.Servers[0]
	policy := append([]string{"--durability", durability, "--rack", first.Rack}, g.volumeFlags...)
	if err := first.CreateVolume(ctx, name, fmt.Sprint(size), policy...); err != nil {
		return cluster.URIs{}, err
	}
	var flags []string
	if g.TLS {
		// fio does not let libnbd open files that a URI names, so the credentials go where libnbd
		// looks by default.
		flags = []string{"--nbd-credentials", filepath.Join(g.clientHome(), ".pki", "libnbd")}
	}
	uris, err := first.Attach(ctx, name, flags...)
	if err == nil && g.TLS && !strings.HasPrefix(uris.TCP, "nbds://") {
		err = Unsupported("it does not offer NBD over TLS")
	}
	return uris, err
}

var uriServer = regexp.MustCompile(`//[^/]+/`)

// through returns a volume's TCP URI for a given server.
func through(s *cluster.Server, uri string) string {
	return uriServer.ReplaceAllString(uri, fmt.Sprintf("//%s:%d/", s.Host(), s.Ports.NBD))
}

func (g *Gabion) clientHome() string { return filepath.Join(g.setup.Dir, "client") }

// target returns the Target for a URI of this cluster.
func (g *Gabion) target(uri string) Target {
	var t Target
	scheme := "http"
	if g.TLS {
		scheme = "https"
		t.PprofTLS, _ = g.Servers[0].Credentials().ClientTLS() // without it, a download fails with the reason
		uri, _, _ = strings.Cut(uri, "?")
		t.Home = g.clientHome()
	}
	t.Options = NBD(uri).Options
	for _, s := range g.Servers {
		t.PIDs = append(t.PIDs, s.PID())
		t.Pprof = append(t.Pprof, fmt.Sprintf("%s://%s:%d/debug/pprof", scheme, s.Host(), s.Ports.HTTP))
	}
	return t
}

// disksAreEmpty reports whether no server has an image left.
func (g *Gabion) disksAreEmpty() bool {
	return !slices.ContainsFunc(g.Servers, func(s *cluster.Server) bool {
		images, _ := os.ReadDir(filepath.Join(s.Disks[0], "volumes"))
		return len(images) > 0
	})
}
