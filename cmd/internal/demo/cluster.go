package demo

import (
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"github.com/gabion-storage/gabion/server/daemon"
)

// cluster is the servers of the tour, each with a disk and in a rack of its own. The first founds the cluster.
type cluster []*child

func newCluster(dir string, n int, keep bool) (cluster, error) {
	ports, err := daemon.FreePorts(n * len(PortNames))
	if err != nil {
		return nil, err
	}
	var all cluster
	for i := range n {
		c := &child{
			name: fmt.Sprintf("n%d", i+1), rack: fmt.Sprintf("r%d", i+1), keep: keep,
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

// primary is the server that serves the volume at first. It is not the founder, who alone has a vote in the first seconds.
func (c cluster) primary() *child { return c[1] }

// secondary only has a copy.
func (c cluster) secondary() *child { return c[len(c)-1] }

// metadata is where the metadata service is asked, as --server takes it.
func (c cluster) metadata() string {
	var list []string
	for _, s := range c {
		list = append(list, s.metadata())
	}
	return strings.Join(list, ",")
}

// pids are the processes as kill takes them.
func (c cluster) pids() string {
	var list []string
	for _, s := range c {
		list = append(list, strconv.Itoa(s.cmd.Process.Pid))
	}
	return strings.Join(list, " ")
}
