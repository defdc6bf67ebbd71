package consensus

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"net"
	"time"

	hraft "github.com/hashicorp/raft"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
)

// MaxCommand bounds one command, in bytes: a larger one would hold up the
// heartbeats behind it.
const MaxCommand = 1 << 20

// Config is what Open needs.
type Config struct {
	// Dir is the state directory, private to one process at a time. It is
	// created if its parent exists.
	Dir string
	// Node is the unique, lasting name of this server.
	Node string
	// Cluster is the cluster id for a new directory. For an existing one it must be zero or match.
	Cluster block.ClusterID
	// Bootstrap makes a new directory the first voter of a new cluster. A
	// directory that is not new simply starts. Without it a new directory
	// waits to be added by a leader of Cluster.
	Bootstrap bool
	// Listen is the address (host:port) of the raft port; Advertise is how
	// others reach it, by default the same.
	Listen, Advertise string
	// Guard secures the connections of the raft port, in both directions. Nil: all are plain.
	Guard *socket.Guard

	Machine Machine
	Log     *slog.Logger

	// Timing and Policy take defaults where zero.
	Timing Timing
	Policy Policy
}

// Timing holds the Raft timeouts and their defaults. A sole voter elects itself immediately.
type Timing struct {
	Election time.Duration // without a leader for this long: stand for election; 500 ms
	Lease    time.Duration // a leader without contact to a majority for this long steps down; as Election

	Survey time.Duration // interval of the leader's health checks and voter changes; 2 s
	Stable time.Duration // healthy this long: may vote; unhealthy this long: dead; 10 s
}

// Policy says when a snapshot is taken. The log is bounded by two intervals.
type Policy struct {
	Commands int           // applied since the last snapshot; 8192
	Bytes    int64         // of log since the last snapshot; 16 MiB
	Age      time.Duration // since the last snapshot, if anything was applied; 24 h
	Check    time.Duration // how often to look; 10 s
	Segment  int           // size of a log segment, in bytes; 8 MiB
}

// complete checks the configuration and fills in defaults.
func (c *Config) complete() error {
	if c.Node == "" || len(c.Node) > 253 {
		return fmt.Errorf("%w: a node needs a name of 1 to 253 bytes", block.ErrInvalid)
	}
	if c.Machine == nil || c.Log == nil {
		return errors.New("consensus: Machine and Log are required")
	}
	t, p := &c.Timing, &c.Policy
	t.Election = cmp.Or(t.Election, 500*time.Millisecond)
	t.Lease = cmp.Or(t.Lease, t.Election)
	t.Survey = cmp.Or(t.Survey, 2*time.Second)
	t.Stable = cmp.Or(t.Stable, 10*time.Second)
	p.Commands = cmp.Or(p.Commands, 8192)
	p.Bytes = cmp.Or(p.Bytes, 16<<20)
	p.Age = cmp.Or(p.Age, 24*time.Hour)
	p.Check = cmp.Or(p.Check, 10*time.Second)
	p.Segment = cmp.Or(p.Segment, 8<<20)
	return nil
}

// raft is the library's configuration. Its own snapshot policy is switched
// off: it looks at entries only, so a quiet log would never be truncated.
func (c *Config) raft() *hraft.Config {
	r := hraft.DefaultConfig()
	r.LocalID = hraft.ServerID(c.Node)
	r.HeartbeatTimeout = c.Timing.Election
	r.ElectionTimeout = c.Timing.Election
	r.LeaderLeaseTimeout = c.Timing.Lease
	r.CommitTimeout = 20 * time.Millisecond // followers hear of a commit within twice this
	r.SnapshotThreshold = math.MaxUint64
	r.SnapshotInterval = 24 * time.Hour
	r.TrailingLogs = 1 // the log store keeps more: up to the older snapshot
	r.ShutdownOnRemove = false
	r.NoLegacyTelemetry = true
	r.Logger = newLogger(c.Log, "raft")
	return r
}

func advertised(listener net.Listener, advertise string) (net.Addr, error) {
	if advertise == "" {
		return listener.Addr(), nil
	}
	a, err := net.ResolveTCPAddr("tcp", advertise)
	if err != nil {
		return nil, fmt.Errorf("%w: raft address to advertise %q: %w", block.ErrInvalid, advertise, err)
	}
	return a, nil
}
