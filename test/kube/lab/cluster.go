package lab

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// Cluster is a set of Gabion servers, one in each rack.
type Cluster struct {
	Servers []*cluster.Server
	API     *client.Client // of the metadata service
	Backups string         // the directory of the backup target "default"
	admin   cluster.Credentials
	binary  string
	address string // of all servers
}

// startCluster starts a server named "server-RACK" for each rack, the first of which bootstraps the
// cluster with TLS. The others join with their ServiceAccount tokens.
func startCluster(ctx context.Context, release Release, dir, binary string, cl Options) (*Cluster, error) {
	c := &Cluster{binary: binary, address: cmp.Or(cl.Address, "127.0.0.1"), Backups: filepath.Join(dir, "backups")}
	targets := filepath.Join(dir, "targets.yaml")
	if err := os.WriteFile(targets, fmt.Appendf(nil, "targets: {default: {url: %q, min-age: 0}}\n", c.Backups), 0o600); err != nil {
		return c, err
	}
	flags := []string{"--fault-injection", "--backup-targets", targets}
	if cl.Address != "" {
		flags = append(flags, "--listen=0.0.0.0", "--advertise="+cl.Address)
	}
	servers := rig.New(rig.Spec{Binary: binary, Dir: dir}) // owns only processes, which stop kills
	for _, rack := range cl.Racks {
		identity, err := release.ServerFlags(ctx, "server-"+rack)
		if err != nil {
			return c, err
		}
		s, err := servers.Join(ctx, cluster.Options{Node: "server-" + rack, Rack: rack, Flags: append(identity, flags...)})
		if err != nil {
			return c, fmt.Errorf("server of rack %s: %w", rack, err)
		}
		c.Servers = append(c.Servers, s)
	}
	c.admin = cluster.Credentials(filepath.Join(dir, "admin.pem"))
	_, err := c.Servers[0].CLI(ctx, "credentials", "create", "admin:lab", "--file", string(c.admin))
	if err == nil {
		c.API, err = client.Dial(strings.Split(c.Addresses(), ","), client.WithTLS(c.admin))
	}
	return c, err
}

// Addresses are those of the metadata service, as --server takes them.
func (c *Cluster) Addresses() string {
	var all []string
	for _, s := range c.Servers {
		all = append(all, fmt.Sprintf("%s:%d", c.address, s.Ports.Metadata))
	}
	return strings.Join(all, ",")
}

func (c *Cluster) stop() {
	if c.API != nil {
		_ = c.API.Close()
	}
	for _, s := range c.Servers {
		s.Kill()
	}
}

// Delay makes the next hit of a fault point with this detail, on whichever server, wait.
func (c *Cluster) Delay(ctx context.Context, point, match string, by time.Duration) error {
	rule := fmt.Sprintf(`{"point":%q,"match":%q,"delay":%q,"count":1}`, point, match, by)
	for _, s := range c.Servers {
		if status, body, err := s.HTTP(ctx, http.MethodPost, "/faults", rule); err != nil || status/100 != 2 {
			return errors.Join(err, fmt.Errorf("%s answers %d to a fault: %s", s.Node, status, body))
		}
	}
	return nil
}

// Delayed says whether a rule of a point with this detail was hit.
func (c *Cluster) Delayed(ctx context.Context, point, match string) error {
	for _, s := range c.Servers {
		_, body, err := s.Get(ctx, "/faults")
		var rules []struct {
			Point, Match string
			Hits         int
		}
		if err == nil {
			err = json.Unmarshal([]byte(body), &rules)
		}
		if err != nil {
			return err
		}
		for _, r := range rules {
			if r.Point == point && r.Match == match && r.Hits > 0 {
				return nil
			}
		}
	}
	return fmt.Errorf("no server came to %s for %s", point, match)
}
