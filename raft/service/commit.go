package service

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/fault"
	"github.com/gabion-storage/gabion/internal/faultpoint"
	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/internal/access"
	"github.com/gabion-storage/gabion/raft/internal/leader"
	"github.com/gabion-storage/gabion/raft/internal/query"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// store reads the replicated state and commits commands to it. See "The path of a call" in
// DESIGN.md.
type store struct {
	machine    *Machine
	consensus  *consensus.Node
	space      *leader.Accountant
	beginTerm  func() (term uint64, leads bool)
	background func(func(lifetime context.Context))
	clock      func() time.Time
	faults     *fault.Set
	lifetime   context.Context

	// attaches has a channel for each attach that is being committed, closed when it ends. Their callers
	// may have given up, so a detach that finds no attachment must wait for them before it succeeds.
	// Attaches accepted by an earlier leader are resolved before this one reads.
	attaches leader.Waiters[block.VolumeID, chan struct{}]
}

// read returns a state that holds everything committed before the call.
func (s *store) read(ctx context.Context) (*metadata.View, error) {
	if err := s.faults.Hit(faultpoint.MetadataRead, ""); err != nil {
		return nil, err
	}
	if _, err := s.consensus.Read(ctx); err != nil {
		return nil, err
	}
	s.beginTerm()
	return s.view(), nil
}

// cluster is like read, but requires an initialised cluster.
func (s *store) cluster(ctx context.Context) (*metadata.View, error) {
	v, err := s.read(ctx)
	if err == nil && v.Cluster() == nil {
		err = fmt.Errorf("%w: the cluster is being initialised: try again", block.ErrUnavailable)
	}
	return v, err
}

// readVolume is like cluster, and also resolves a reference.
func (s *store) readVolume(ctx context.Context, ref *metapb.VolumeRef) (v *metadata.View, vol *metapb.Volume, id block.VolumeID, err error) {
	if v, err = s.cluster(ctx); err == nil {
		vol, id, err = query.Volume(v, ref)
	}
	return v, vol, id, err
}

// readVolumeByID is like readVolume, for an id.
func (s *store) readVolumeByID(ctx context.Context, volume string) (v *metadata.View, vol *metapb.Volume, id block.VolumeID, err error) {
	if v, err = s.cluster(ctx); err == nil {
		vol, id, err = query.VolumeByID(v, volume)
	}
	return v, vol, id, err
}

// propose commits a command and returns its result. A refusal by the state machine is returned as
// the error and is definite. After ErrUnknown the command may be applied, now or later.
func (s *store) propose(ctx context.Context, c *metapb.Command) (metadata.Result, error) {
	r, _, err := s.commit(ctx, c)
	return r, err
}

// proposeVolume is like propose, for a command whose result is a volume.
func (s *store) proposeVolume(ctx context.Context, c *metapb.Command) (*metapb.Volume, error) {
	return value[*metapb.Volume](s.propose(ctx, c))
}

// readAndPropose serves a call that consists of one command.
func (s *store) readAndPropose(ctx context.Context, c *metapb.Command) error {
	_, err := s.cluster(ctx)
	if err == nil {
		_, err = s.propose(ctx, c)
	}
	return err
}

// commit is like propose and also returns the log index, or 0 if no entry was written.
func (s *store) commit(ctx context.Context, c *metapb.Command) (r metadata.Result, index uint64, err error) {
	// Use the cluster's level, not this binary's: an older voter would halt at a newer command.
	c.Level, c.Time = s.view().Level(), s.clock().UnixNano()
	c.Actor = access.CallOf(ctx).Actor()
	if err := metadata.Validate(c); err != nil {
		return r, 0, fmt.Errorf("%w: %v", block.ErrUnsupported, err) // the client is newer; ErrFormat would blame stored data
	}
	b, err := proto.Marshal(c)
	if err != nil {
		return r, 0, fmt.Errorf("%w: %w", block.ErrInvalid, err)
	}
	if mayReserve(s.view(), c) {
		s.space.Admission.Lock()
		defer s.space.Admission.Unlock()
	}
	if r, final := s.dryRun(c); final {
		return r, 0, r.Err
	}
	if err := s.faults.Hit(faultpoint.MetadataCommit, ""); err != nil {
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

func (s *store) apply(ctx context.Context, command []byte) (r metadata.Result, index uint64, err error) {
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
func (s *store) dryRun(c *metapb.Command) (r metadata.Result, final bool) {
	v := s.view()
	if r = v.Try(c); r.Changed {
		r.Err = checkLimits(v, c, r)
		if r.Err == nil && mayReserve(v, c) {
			r.Err = checkVolume(v, r, s.space.AdmitVolume)
		}
	}
	return r, r.Err != nil || !r.Changed
}

// value returns the result of a command as type T, unless it has failed.
func value[T proto.Message](r metadata.Result, err error) (v T, _ error) {
	if err != nil {
		return v, err
	}
	v, ok := r.Value.(T)
	if !ok {
		return v, fmt.Errorf("%w: the command's result is a %T", metapb.ErrInternal, r.Value)
	}
	return v, nil
}

func (s *store) readNode(ctx context.Context, name string) (v *metadata.View, n *metapb.Node, err error) {
	if v, err = s.cluster(ctx); err == nil {
		n, err = findNode(v, name)
	}
	return v, n, err
}

// proposeUndo serves a call that consists of an UndoCommand. The volume is nil after a purge.
func (s *store) proposeUndo(ctx context.Context, c *metapb.UndoCommand) (*metapb.Volume, error) {
	if _, err := s.cluster(ctx); err != nil {
		return nil, err
	}
	r, err := s.propose(ctx, &metapb.Command{Kind: &metapb.Command_Undo{Undo: c}})
	vol, _ := r.Value.(*metapb.Volume)
	return vol, err
}

func (s *store) leads() bool {
	state, _ := s.consensus.Leadership()
	return state.Leads
}

// view returns the state as this server knows it now, not linearizably.
func (s *store) view() *metadata.View { return s.machine.View() }

// mayReserve reports whether a command may start a copy, or make a preallocated volume need more
// space. See raft/internal/space/DESIGN.md.
func mayReserve(v *metadata.View, c *metapb.Command) bool {
	preallocated := func(id string) bool {
		vol, _, _ := query.VolumeByID(v, id) // the state machine reports an unknown volume
		return vol.Preallocated()
	}
	switch k := c.GetKind().(type) {
	case *metapb.Command_CreateVolume:
		create := k.CreateVolume
		return !create.GetSnapshot() && (create.GetPolicy().GetPreallocate() || create.GetSource() != "")
	case *metapb.Command_ResizeVolume:
		return preallocated(k.ResizeVolume.GetId())
	case *metapb.Command_SetPolicy:
		return k.SetPolicy.GetChanges().GetPreallocate() || preallocated(k.SetPolicy.GetVolumeId())
	}
	return false
}

// awaitAttaches waits for the attaches of a volume that are in progress.
func (s *store) awaitAttaches(ctx context.Context, id block.VolumeID) error {
	list := s.attaches.Of(id)
	if list == nil {
		return nil
	}
	wait, cancel := beforeDeadline(ctx, s.lifetime)
	defer cancel()
	for _, ended := range list {
		select {
		case <-ended:
		case <-wait.Done():
			return fmt.Errorf("%w: an attach of volume %s is still being committed: try again", block.ErrUnavailable, id)
		}
	}
	return nil
}

// applyAttach is apply for an attach. It keeps waiting in the background if the caller gives up, so
// that awaitAttaches sees the outcome.
func (s *store) applyAttach(ctx context.Context, volume string, command []byte) (r metadata.Result, index uint64, err error) {
	id, err := metapb.ParseVolumeID("volume id", volume)
	if err != nil {
		return r, 0, err
	}
	done := make(chan struct{})
	remove := s.attaches.Add(id, done)
	end := func() { remove(); close(done) }
	if err := ctx.Err(); err != nil { // after Add: either a later call waits, or nothing is proposed
		end()
		return r, 0, fmt.Errorf("%w: %w", block.ErrUnavailable, err)
	}
	var out struct {
		r     metadata.Result
		index uint64
		err   error
	}
	s.background(func(lifetime context.Context) {
		defer end()
		if out.err = s.faults.Hit(faultpoint.MetadataLog, volume); out.err == nil {
			out.r, out.index, out.err = s.apply(lifetime, command)
		}
	})
	select {
	case <-done:
		return out.r, out.index, out.err
	case <-ctx.Done():
		return r, 0, fmt.Errorf("%w: the command was submitted and may still be committed: %w", block.ErrUnknown, ctx.Err())
	}
}
