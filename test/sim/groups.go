package sim

import (
	"context"
	"time"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/storagenode/adapt"
)

// snapshotGroup requests a group snapshot without waiting. It returns a sim for each member, or nil if
// the request was refused.
func snapshotGroup(name string, sources ...*sim) (members []*sim) {
	c := &metapb.CreateGroup{Id: block.NewUUID().String(), Name: name}
	for _, s := range sources {
		m := s.expectClone()
		m.log = s.log.Cut(false) // a TakeClone replaces it
		members = append(members, m)
		c.Members = append(c.Members, &metapb.CreateGroup_Member{SourceId: s.id.String(), SnapshotId: m.id.String()})
	}
	if sources[0].control.apply("group", &metapb.Command{Kind: &metapb.Command_CreateGroup{CreateGroup: c}}).Err != nil {
		return nil
	}
	return members
}

// meetGroup makes a primary's call to the leader's barrier. The call and its answer can each be
// lost or late.
func (v *volume) meetGroup(step core.MeetGroup) {
	life, c := v.life, v.control
	var api meetGroupAPI
	convert := func() (core.GroupAttempt, error) {
		return adapt.Metadata{API: &api}.MeetGroup(context.Background(), v.id, v.core.Generation(), step)
	}
	_, _ = convert() // only to record the request
	answer := func(delay time.Duration, r *metapb.MeetGroupResponse, err error) {
		api.response, api.err = r, err
		attempt, err := convert()
		c.tracef("cell: volume %.8s meets its group in attempt %d: attempt %d, %s", v.id, step.Paused, attempt.ID, outcome(err))
		c.after(delay, func() { v.post(life, func() { v.event(func(c *core.Core) { c.GroupMet(step, attempt, err) }) }) })
	}
	f := c.fate("meet")
	if f != answered || v.blind {
		answer(c.between(time.Millisecond, 3*time.Second), nil, errNoAnswer)
	}
	if f == unavailable || f == lost || v.blind {
		return
	}
	var lag time.Duration // long enough for the other sources to pause and resume meanwhile
	if c.chance(25) {
		lag = c.between(0, 500*time.Millisecond)
	}
	c.after(c.replyDelay(), func() {
		timeout, leave := c.leader.loops.Barrier.Meet(c.state.View(), api.request, func(r *metapb.MeetGroupResponse, err error) {
			if f == answered {
				answer(c.replyDelay()+lag, r, err)
			}
		})
		c.after(timeout, func() { leave(c.state.View()) })
	})
}

// meetGroupAPI lets the production adapter convert one call.
type meetGroupAPI struct {
	metapb.MetadataClient
	request  *metapb.MeetGroupRequest
	response *metapb.MeetGroupResponse
	err      error
}

func (m *meetGroupAPI) MeetGroup(_ context.Context, in *metapb.MeetGroupRequest, _ ...grpc.CallOption) (*metapb.MeetGroupResponse, error) {
	m.request = in
	return m.response, m.err
}
