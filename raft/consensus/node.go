package consensus

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	hraft "github.com/hashicorp/raft"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/socket"
)

// Node is one server's part in the replication of a machine. All methods may
// be called from any goroutine.
type Node struct {
	config   Config
	identity identity
	log      *slog.Logger

	lock      *os.File
	logs      *logStore
	snapshots *snapshotStore
	stream    *stream
	fsm       *fsm
	raft      *hraft.Raft
	trans     *transport
	moved     moved
	held      uint64 // newest index in the log at the start

	leadership leadership
	followers  followers
	survey     atomic.Pointer[map[string]Progress] // the members that answered the last one, by name
	claims     claims
	storage    storage
	sizes      sizes
	ahead      atomic.Pointer[string] // see memberAhead; nil: none, or this node has caught up

	started chan struct{} // closed when raft is set
	closing chan struct{} // closed when Close has handed over leadership
	prompt  chan struct{} // a read waits for heartbeats

	gate       gate               // calls in progress
	lifetime   context.Context    // of the goroutines in wait
	stopLoops  context.CancelFunc // ends lifetime
	wait       sync.WaitGroup
	compactNow chan struct{} // compact should look now

	failed chan struct{}
	close  func() error
}

// Open locks and verifies the directory and starts the node. It does not wait for a leader.
//
// It returns ErrInUse if another process holds the directory or the port; ErrPrecondition if the
// directory belongs to another node or cluster, or is new and neither bootstraps nor joins;
// ErrCorrupt if the state cannot be recovered; and ErrFormat if a newer binary wrote it.
func Open(config Config) (*Node, error) {
	if err := config.complete(); err != nil {
		return nil, err
	}
	n := &Node{
		config: config, log: config.Log.With("component", "consensus"),
		compactNow: make(chan struct{}, 1), failed: make(chan struct{}),
		started: make(chan struct{}), closing: make(chan struct{}), prompt: make(chan struct{}, 1),
	}
	n.lifetime, n.stopLoops = context.WithCancel(context.Background())
	n.moved.by = map[hraft.ServerID]move{}
	n.close = sync.OnceValue(n.shut)
	n.fsm = &fsm{machine: config.Machine, wakeCompactor: n.wakeCompactor, fail: n.fail}
	if err := n.open(); err != nil {
		err = errors.Join(err, n.release())
		n.wait.Wait()
		return nil, err
	}
	n.wait.Go(n.promptHeartbeats)
	n.wait.Go(n.watchStorage)
	n.wait.Go(n.logStorage)
	n.wait.Go(n.lead)
	n.wait.Go(n.compact)
	return n, nil
}

// open acquires the node's resources; release frees them.
func (n *Node) open() (err error) {
	if n.lock, err = lockDir(n.config.Dir); err != nil {
		return err
	}
	origin, _, _ := OriginOf(n.config.Dir) // identify reports an error
	if n.identity, err = identify(&n.config, block.MetadataEpoch{}); err != nil {
		return err
	}
	c, err := n.openStores()
	if err != nil {
		return err
	}
	n.logs.bytes.Store(c.bytes)
	n.held = c.last
	if err := n.listen(); err != nil {
		return err
	}
	if origin == Entering && c.empty() {
		return n.start(c, abstaining{n.logs, n})
	}
	return n.start(c, n.logs)
}

// openStores opens and verifies the snapshots and the log.
func (n *Node) openStores() (_ contents, err error) {
	if n.snapshots, err = openSnapshots(filepath.Join(n.config.Dir, "snapshots"), n.log); err != nil {
		return contents{}, fmt.Errorf("metadata snapshots: %w", err)
	}
	if n.logs, err = openLog(filepath.Join(n.config.Dir, "log"), n.config.Policy.Segment, n.config.Log); err != nil {
		return contents{}, fmt.Errorf("metadata log: %w", err)
	}
	n.logs.keep = func() uint64 { return n.snapshots.olderIndex() + 1 }
	n.logs.appending = n.followers.appending
	return inspect(n.snapshots, n.logs, n.log)
}

func (n *Node) listen() error {
	listener, err := socket.Listen(n.config.Listen)
	if err != nil {
		return fmt.Errorf("%w: raft port: %w", block.ErrInUse, err)
	}
	socket.LimitPackets(listener, n.log) // an MTU mismatch must not stop the service that reports it
	address, err := advertised(listener, n.config.Advertise)
	if err != nil {
		return errors.Join(err, listener.Close())
	}
	n.stream = newStream(listener, address, n.identity.Cluster.InEpoch(n.identity.Epoch), n.config.Guard, n.log)
	n.stream.hungUp, n.stream.switched = n.leadership.wake, n.followers.doubtAll
	return nil
}

// start bootstraps the cluster if necessary, and starts Raft.
func (n *Node) start(c contents, votes hraft.StableStore) error {
	trans := &transport{
		NetworkTransport: hraft.NewNetworkTransportWithConfig(&hraft.NetworkTransportConfig{
			Stream: n.stream, MaxPool: maxPool, Timeout: 10 * time.Second, Logger: newLogger(n.config.Log, "raft-net"),
			// No pipelining: in it, a sender that meets the end of its decoder
			// waits for ever, the follower gets heartbeats and no entries, and
			// raft cannot be shut down. Batches do what is needed here.
			MaxRPCsInFlight: 1,
		}),
		node: n,
	}
	config := n.config.raft()
	if err := n.bootstrap(c, config, trans); err != nil {
		return errors.Join(err, trans.Close())
	}
	alone := c.empty() && n.identity.Stage == stageReady || onlyVoter(c.configuration, n.config.Node)
	if alone {
		if name := n.memberAhead(c, trans); name != "" {
			n.ahead.Store(&name)
			config.HeartbeatTimeout, config.ElectionTimeout = forever, forever
		}
		config.HeartbeatTimeout += time.Millisecond
		config.ElectionTimeout += time.Millisecond
	}
	raft, err := hraft.NewRaft(config, n.fsm, n.logs, votes, n.snapshots, trans)
	if failure := n.fsm.failure(); failure != nil {
		err = fmt.Errorf("the metadata snapshot cannot be restored: %w", failure)
	}
	if err != nil {
		if raft != nil {
			err = errors.Join(err, raft.Shutdown().Error())
		}
		return errors.Join(err, trans.Close())
	}
	n.raft, n.trans = raft, trans
	close(n.started)
	n.observe()
	n.fsm.applied.advance(c.snapshot)
	if n.ahead.Load() != nil {
		n.wait.Go(n.awaitOtherVoters)
	} else if alone { // there is no leader to wait for
		if err := n.resetTimeouts(); err != nil {
			return errors.Join(err, raft.Shutdown().Error())
		}
	}
	return nil
}

// bootstrap writes the first entry of a new cluster's log and advances the stage.
func (n *Node) bootstrap(c contents, config *hraft.Config, trans *transport) error {
	member := n.identity.Stage == stageReady || n.identity.Stage == stageJoined
	switch {
	case member && c.empty():
		return fmt.Errorf("%w: the data directory %s was in use but holds neither log nor snapshots: %s", block.ErrCorrupt, n.config.Dir, remedy)
	case member, n.identity.Stage == stageJoining && c.empty():
		return nil
	case n.identity.Stage == stageJoining:
		return n.identity.advance(n.config.Dir, stageJoined)
	case c.empty():
		first := hraft.Configuration{Servers: []hraft.Server{{
			Suffrage: hraft.Voter, ID: config.LocalID, Address: trans.LocalAddr(),
		}}}
		err := hraft.BootstrapCluster(config, n.logs, n.logs, n.snapshots, trans, first)
		if errors.Is(err, hraft.ErrCantBootstrap) { // interrupted after the term, before the entry
			err = n.logs.StoreLog(&hraft.Log{Index: 1, Term: 1, Type: hraft.LogConfiguration, Data: hraft.EncodeConfiguration(first)})
		}
		if err != nil {
			return fmt.Errorf("bootstrap the cluster: %w", err)
		}
	}
	return n.identity.advance(n.config.Dir, stageReady)
}

// recordJoined records that a joining node has received state, after which an empty log means data
// loss. Only compact calls it.
func (n *Node) recordJoined() {
	if n.identity.Stage != stageJoining || n.raft.LastIndex() == 0 {
		return
	}
	if err := n.identity.advance(n.config.Dir, stageJoined); err != nil {
		n.log.Warn("cannot record that this node has joined; will retry", "err", err)
	}
}

// Directory is the identity of the data directory.
func (n *Node) Directory() block.UUID { return n.identity.Directory }

// Cluster is the identity of the cluster this directory belongs to.
func (n *Node) Cluster() block.ClusterID { return n.identity.Cluster }

// Epoch is the metadata epoch of this directory.
func (n *Node) Epoch() block.MetadataEpoch { return n.identity.Epoch }

// Name is this node's name.
func (n *Node) Name() string { return n.config.Node }

// Address is where other servers reach this node's raft port.
func (n *Node) Address() string { return n.stream.Addr().String() }

// Failed is closed when the machine could not apply a committed command, or
// could not restore a snapshot. Nothing was applied since; the process must
// end with Err.
func (n *Node) Failed() <-chan struct{} { return n.failed }

// Err is why Failed is closed, else nil.
func (n *Node) Err() error {
	if err := n.fsm.failure(); err != nil {
		return fmt.Errorf("metadata service halted: %w", err)
	}
	return nil
}

// fail is called once by the FSM goroutine, which must keep answering Raft.
func (n *Node) fail(err error) {
	n.log.Error("metadata service halts: a committed command cannot be applied", "err", err)
	close(n.failed)
}

// Close stops the node and unlocks the directory. Repeated calls return the same result.
func (n *Node) Close() error { return n.close() }

// shut can wait for the calls in progress, because Raft answers each: a leader that cannot commit
// steps down within one lease.
func (n *Node) shut() error {
	n.gate.close()
	if voters, _ := n.Members(); n.raft.State() == hraft.Leader && len(voters) > 1 {
		if err := n.raft.LeadershipTransfer().Error(); err != nil {
			n.log.Info("leadership not handed over", "err", err)
		}
	}
	close(n.closing)
	n.gate.drain()
	n.stopLoops()
	n.stream.leave()
	err := n.raft.Shutdown().Error() // closes the transport, and the stream with it
	n.trans.CloseStreams()           // what it dialled
	n.wait.Wait()
	return errors.Join(err, n.release())
}

// release frees the resources that open acquired, except Raft.
func (n *Node) release() error {
	var errs []error
	if n.stream != nil {
		errs = append(errs, n.stream.Close())
	}
	if n.logs != nil && n.logs.wal != nil {
		errs = append(errs, n.logs.close())
	}
	if n.lock != nil {
		errs = append(errs, n.lock.Close())
	}
	return errors.Join(errs...)
}

// gate counts calls in progress and refuses new ones once closed.
type gate struct {
	mu     sync.Mutex
	closed bool
	wait   sync.WaitGroup
}

func (g *gate) enter() bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.closed {
		return false
	}
	g.wait.Add(1)
	return true
}

func (g *gate) leave() { g.wait.Done() }

func (g *gate) close() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.closed = true
}

func (g *gate) drain() { g.wait.Wait() }

// enter admits a call, or says why not.
func (n *Node) enter(ctx context.Context) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	if err := n.fsm.failure(); err != nil {
		return fmt.Errorf("%w: metadata service halted: %w", block.ErrUnavailable, err)
	}
	if !n.gate.enter() {
		return fmt.Errorf("%w: the metadata service is stopping", block.ErrShutdown)
	}
	return nil
}
