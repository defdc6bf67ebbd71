package main

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/test/cluster"
)

const (
	mib = 1 << 20

	volumes    = 8
	volumeSize = 33 * mib // the last MiB is only read
	timeout    = 3 * time.Minute
)

// site is three servers with the chart's defaults, and volumes whose primary is the first.
type site struct {
	servers []*cluster.Server
	racks   []*cluster.Rack
	disks   []*loopdisk.Disk
	exports []string
}

func (s *site) start(ctx context.Context, binary, dir string) error {
	network, err := cluster.NewSwitch()
	if err != nil {
		return err
	}
	for i := range 3 {
		node := fmt.Sprint("n", i+1)
		o := cluster.Options{Binary: binary, Dir: filepath.Join(dir, node), Node: node, Rack: node, TLS: true}
		if err := s.addServer(ctx, network, o); err != nil {
			return err
		}
	}
	for i := range volumes {
		if err := s.addVolume(ctx, fmt.Sprint("v", i)); err != nil {
			return err
		}
	}
	return nil
}

func (s *site) addServer(ctx context.Context, network *cluster.Switch, o cluster.Options) error {
	disk, err := loopdisk.NewPaced(o.Dir+"-disk", 2<<30)
	if err != nil {
		return err
	}
	s.disks, o.Disks = append(s.disks, disk), []string{disk.Point}
	if o.In, err = network.Rack(); err != nil {
		return err
	}
	s.racks = append(s.racks, o.In)
	if len(s.servers) > 0 {
		o.Join = s.servers[0].MetadataAddress()
		if o.Token, err = s.servers[0].CreateToken(ctx); err != nil {
			return err
		}
	}
	server, err := cluster.Start(ctx, o)
	if err == nil {
		s.servers = append(s.servers, server)
	}
	return err
}

// addVolume creates a filled volume, and pins its primary.
func (s *site) addVolume(ctx context.Context, name string) error {
	first := s.servers[0]
	uris, err := first.Volume(ctx, name, fmt.Sprint(volumeSize), "--replicas", "3", "--rack", first.Rack)
	if err != nil {
		return err
	}
	s.exports = append(s.exports, uris.Export())
	conn, err := s.dial(ctx, len(s.exports)-1)
	if err != nil {
		return err
	}
	if err := errors.Join(conn.WriteDurable(payload(volumeSize), 0), conn.Close()); err != nil {
		return err
	}
	_, err = first.CLI(ctx, "volume", "move", name, "--to", first.Node)
	return err
}

// dial uses the primary's UNIX socket, so that only replication crosses the links.
func (s *site) dial(ctx context.Context, volume int) (*client.Client, error) {
	target := client.Target{Network: "unix", Address: s.servers[0].Socket, Export: s.exports[volume]}
	return client.Dial(ctx, target, client.Config{Timeout: timeout})
}

// awaitWell waits until every volume has its three replicas.
func (s *site) awaitWell(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	for {
		status, err := s.servers[0].CLI(ctx, "status")
		if err == nil && strings.Contains(status, "All is well") {
			return nil
		}
		if !wait.Sleep(ctx, time.Second) {
			return errors.Join(fmt.Errorf("the cluster is not well:\n%s", status), err)
		}
	}
}

// markOuts counts the replicas that have been marked out so far.
func (s *site) markOuts(ctx context.Context) (int, error) {
	events, err := s.servers[0].CLI(ctx, "events", "--type", "MemberLeft", "-o", "json")
	return strings.Count(events, "\n"), err
}

func (s *site) close() (err error) {
	for _, server := range s.servers {
		server.Kill()
	}
	for _, rack := range s.racks {
		rack.Close()
	}
	for _, disk := range s.disks {
		err = errors.Join(err, disk.Close())
	}
	return err
}
