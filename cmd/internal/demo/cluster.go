package demo

import (
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"github.com/gabion-storage/gabion/internal/daemon"
	"github.com/gabion-storage/gabion/raft/view"
)

// cluster is the demo's servers, each with one disk. The first bootstraps, and the last joins late.
type cluster []*child

// newCluster puts two of the first servers in one rack, and the last in a rack of its own. That
// gives the planner a reason to move data: it would also balance by fill, but directories of one
// file system are all equally full.
func newCluster(dir string, keep bool) (cluster, error) {
	racks := []string{"r1", "r2", "r1", "r3"}
	ports, err := daemon.FreePorts(len(racks) * len(PortNames))
	if err != nil {
		return nil, err
	}
	var all cluster
	for i, rack := range racks {
		c := &child{
			name: fmt.Sprintf("n%d", i+1), rack: rack, keep: keep,
			ports: ports[i*len(PortNames):][:len(PortNames)],
		}
		c.dir = filepath.Join(dir, c.name)
		if i > 0 {
			c.join = all[0].metadata()
		}
		if err := os.MkdirAll(c.disk(), 0o700); err != nil {
			return nil, err
		}
		all = append(all, c)
	}
	return all, nil
}

// primary returns the volume's initial primary. It is not the bootstrap server, which is the only
// Raft voter for the first few seconds and so must not be killed.
func (c cluster) primary() *child { return c[1] }

// secondary returns a server that holds a replica but is not the initial primary.
func (c cluster) secondary() *child { return c[2] }

// initialServers returns the servers that hold the volume's replicas at first.
func (c cluster) initialServers() []*child { return c[:tourReplicas] }

// lastServer returns the server that joins last.
func (c cluster) lastServer() *child { return c[tourReplicas] }

// metadata returns the servers' addresses in the format of --server.
func (c cluster) metadata() string { return strings.Join(view.All((*child).metadata, c), ",") }

// pids returns the servers' process ids as arguments for kill.
func (c cluster) pids() string {
	return strings.Join(view.All(func(s *child) string { return strconv.Itoa(s.cmd.Process.Pid) }, c), " ")
}
