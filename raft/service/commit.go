package service

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/raft/internal/access"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// read returns a state that holds everything committed before the call.
func (s *Service) read(ctx context.Context) (*metadata.View, error) {
	if err := s.config.Faults.Hit(faultpoint.MetadataRead, ""); err != nil {
		return nil, err
	}
	if _, err := s.consensus.Read(ctx); err != nil {
		return nil, err
	}
	s.beginTerm()
	return s.machine.View(), nil
}

// cluster is like read, but requires an initialised cluster.
func (s *Service) cluster(ctx context.Context) (*metadata.View, error) {
	v, err := s.read(ctx)
	if err == nil && v.Cluster() == nil {
		err = fmt.Errorf("%w: the cluster is being initialised: try again", block.ErrUnavailable)
	}
	return v, err
}

// readVolume is like cluster, and also resolves a reference.
func (s *Service) readVolume(ctx context.Context, ref *metapb.VolumeRef) (v *metadata.View, vol *metapb.Volume, id block.VolumeID, err error) {
	if v, err = s.cluster(ctx); err == nil {
		vol, id, err = query.Volume(v, ref)
	}
	return v, vol, id, err
}

// readVolumeByID is like readVolume, for an id.
func (s *Service) readVolumeByID(ctx context.Context, volume string) (v *metadata.View, vol *metapb.Volume, id block.VolumeID, err error) {
	if v, err = s.cluster(ctx); err == nil {
		vol, id, err = query.VolumeByID(v, volume)
	}
	return v, vol, id, err
}

// propose commits a command and returns its result. A refusal by the state machine is returned as
// the error and is definite. After ErrUnknown the command may be applied, now or later.
func (s *Service) propose(ctx context.Context, c *metapb.Command) (metadata.Result, error) {
	r, _, err := s.commit(ctx, c)
	return r, err
}

// proposeVolume is like propose, for a command whose result is a volume.
func (s *Service) proposeVolume(ctx context.Context, c *metapb.Command) (*metapb.Volume, error) {
	result, err := s.propose(ctx, c)
	if err != nil {
		return nil, err
	}
	return value[*metapb.Volume](result)
}

// readAndPropose serves a call that consists of one command.
func (s *Service) readAndPropose(ctx context.Context, c *metapb.Command) error {
	_, err := s.cluster(ctx)
	if err == nil {
		_, err = s.propose(ctx, c)
	}
	return err
}

// commit is like propose and also returns the log index, or 0 if no entry was written.
func (s *Service) commit(ctx context.Context, c *metapb.Command) (r metadata.Result, index uint64, err error) {
	// Use the cluster's level, not this binary's: an older voter would halt at a newer command.
	c.Level, c.Time = s.machine.View().Level(), s.config.Clock().UnixNano()
	c.Actor = access.CallOf(ctx).Actor()
	if err := metadata.Validate(c); err != nil {
		return r, 0, fmt.Errorf("%w: %v", block.ErrUnsupported, err) // the client is newer; ErrFormat would blame stored data
	}
	b, err := proto.Marshal(c)
	if err != nil {
		return r, 0, fmt.Errorf("%w: %w", block.ErrInvalid, err)
	}
	if mayReserve(s.machine.View(), c) { // one at a time, or several could pass on the same free space
		s.reserving.Lock()
		defer s.reserving.Unlock()
	}
	if r, final := s.dryRun(c); final {
		return r, 0, r.Err
	}
	if err := s.config.Faults.Hit(faultpoint.MetadataCommit, ""); err != nil {
		return r, 0, err
	}
	access.CallOf(ctx).MarkProposed()
	if a := c.GetAttachVolume().GetAttachment(); a != nil {
		return s.applyAttach(ctx, a.GetVolumeId(), b)
	}
	if c.GetShare().GetAdd() != nil {
		return s.applyAttach(ctx, c.GetShare().GetVolumeId(), b)
	}
	return s.apply(ctx, b)
}

func (s *Service) apply(ctx context.Context, command []byte) (r metadata.Result, index uint64, err error) {
	response, index, err := s.consensus.Apply(ctx, command)
	if err != nil {
		return r, 0, err
	}
	r, ok := response.(metadata.Result)
	if !ok {
		return r, 0, fmt.Errorf("%w: the state machine returned %T", metapb.ErrInternal, response)
	}
	return r, index, r.Err
}

// dryRun dry-runs a command. A refusal or a no-op is answered without a log entry, so retries cost
// no disk sync. The answer is linearizable because the caller has read since its call began. A
// heartbeat has not, but the next one repeats its report.
func (s *Service) dryRun(c *metapb.Command) (r metadata.Result, final bool) {
	v := s.machine.View()
	if r = v.Try(c); r.Changed {
		r.Err = checkLimits(v, c, r)
		if r.Err == nil && mayReserve(v, c) {
			r.Err = checkVolume(v, r, s.checkSpace)
		}
	}
	return r, r.Err != nil || !r.Changed
}

// value returns a command's result as type T.
func value[T proto.Message](r metadata.Result) (T, error) {
	v, ok := r.Value.(T)
	if !ok {
		return v, fmt.Errorf("%w: the command's result is a %T", metapb.ErrInternal, r.Value)
	}
	return v, nil
}

// confirmTimeout is how long the leader waits for a confirmation before it probes the primary.
const confirmTimeout = time.Second

// awaitPrimary waits until the volume's primary has made ok true. If the primary is unreachable,
// another node gets the grant and does the work. That is safe because, once the new primary has
// sealed the replicas, no request to the old one can reach a disk.
func (s *Service) awaitPrimary(ctx context.Context, id block.VolumeID, ok func(*metadata.View) bool) (*metadata.View, error) {
	for {
		attempt, cancel := context.WithTimeout(ctx, confirmTimeout)
		v, err := s.machine.until(attempt, ok)
		cancel()
		if err == nil || ctx.Err() != nil || !s.leads() { // the caller asks the next leader
			return v, err
		}
		s.selector.ReplaceUnreachable(ctx, v, id)
	}
}

// unconfirmed explains why the wait for a primary's confirmation ended with err. The intent stands.
// If no other node can take over from a primary that is down, the error has DetailStranded.
func (s *Service) unconfirmed(v *metadata.View, id block.VolumeID, what string, err error) error {
	if s.lifetime.Err() != nil {
		return fmt.Errorf("%w: %s, but this metadata server is stopping; try again: %w", block.ErrUnavailable, what, err)
	}
	if !s.leads() { // it gets no heartbeats, so it would take every node for down
		return fmt.Errorf("%w: %s, but the metadata service lost its leader; check that a majority of the voters run, and try again: %w",
			block.ErrUnavailable, what, err)
	}
	node := v.Grant(id).GetNode()
	err = fmt.Errorf("%w: %s, but node %q has not confirmed it yet: %s: %w", block.ErrUnavailable, what, node, s.observe(v).Delay(id), err)
	if s.nodes.Up(node) {
		return err
	}
	if _, none := s.selector.Successor(v, id, "", s.nodes.Up); none != nil {
		return metapb.WithDetail(err, metapb.DetailStranded, node)
	}
	return err
}

// Machine adapts the metadata state machine to consensus. Pass it to consensus.Open, then pass both
// to New.
type Machine struct {
	state *metadata.State

	mu      sync.Mutex
	changed chan struct{} // closed at the next change
}

// NewMachine returns an empty machine.
func NewMachine() *Machine {
	return &Machine{state: metadata.New(), changed: make(chan struct{})}
}

// View is the state as this node knows it now, not linearizably.
func (m *Machine) View() *metadata.View { return m.state.View() }

// Apply implements consensus.Machine. Its response is a metadata.Result.
func (m *Machine) Apply(index uint64, command []byte) (any, error) {
	c := new(metapb.Command)
	if err := proto.Unmarshal(command, c); err != nil {
		return nil, fmt.Errorf("%w: log entry %d is not a command: %w", block.ErrCorrupt, index, err)
	}
	r := m.state.Apply(index, c)
	if errors.Is(r.Err, metadata.ErrNewer) {
		return nil, fmt.Errorf("log entry %d: %w", index, r.Err)
	}
	if r.Err == nil {
		m.wake()
	}
	return r, nil
}

// Snapshot implements consensus.Machine.
func (m *Machine) Snapshot() func(io.Writer) error {
	v := m.state.View()
	return func(w io.Writer) error { return metadata.Encode(w, v) }
}

// Restore implements consensus.Machine.
func (m *Machine) Restore(r io.Reader) error {
	v, err := metadata.Decode(r)
	if err != nil {
		return err
	}
	m.state.Restore(v)
	m.wake()
	return nil
}

func (m *Machine) wake() {
	m.mu.Lock()
	defer m.mu.Unlock()
	close(m.changed)
	m.changed = make(chan struct{})
}

// watch returns the state and a channel that is closed when there is a newer one.
func (m *Machine) watch() (*metadata.View, <-chan struct{}) {
	m.mu.Lock()
	changed := m.changed
	m.mu.Unlock()
	return m.state.View(), changed // in this order: a change in between closes changed
}

// Security returns the security state as this server knows it, and a channel that is closed when it
// may have changed. An unchanged state keeps its pointer.
func (m *Machine) Security() (*metapb.Security, <-chan struct{}) {
	v, changed := m.watch()
	return v.Security(), changed
}

// until waits for a state of which ok holds. It returns the newest state, and
// ctx's error if ctx ended before.
func (m *Machine) until(ctx context.Context, ok func(*metadata.View) bool) (*metadata.View, error) {
	for {
		v, changed := m.watch()
		if ok(v) {
			return v, nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return v, ctx.Err()
		}
	}
}
