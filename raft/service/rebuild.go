package service

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

const (
	careEvery    = 3 * time.Second
	lostAtOnce   = 16 // disks marked in one round, each with an event
	grantsAtOnce = 8  // volumes given a new primary in one round
)

// caretaker is the leader's background task that starts rebuilds. It marks unavailable disks as
// lost and ensures that the affected volumes have a primary. Its work per round is bounded, so that
// a rack failure causes no storm of commands.
type caretaker struct {
	*Service
	term    uint64
	looked  time.Time                // time of the previous round in this term
	away    map[string]time.Duration // observed unavailability, by disk id
	strain  map[string]time.Duration // recent time spent impaired, by disk id
	unasked map[string]time.Duration // time since a client asked for a pending clone, by id
	behind  block.VolumeID           // the last volume handled; zero: start from the first
}

// care runs a caretaker while this server leads.
func (s *Service) care() {
	c := &caretaker{Service: s}
	s.whileLeading(careEvery, func(term uint64) {
		c.round(term)
		s.measureProgress(s.machine.View())
		s.growth.refresh(s.machine.View(), s.nodes.usage.of)
	})
}

func (c *caretaker) round(term uint64) {
	ctx, cancel := context.WithTimeout(c.life, defaultDeadline)
	defer cancel()
	v := c.machine.View()
	if v.Cluster() == nil || v.Level() < metadata.LevelMoves {
		return
	}
	passed := c.passed(term)
	if c.config.RebuildAfter > 0 {
		c.markLostDisks(ctx, v, term, passed)
	}
	c.replacePrimaries(ctx, v)
	c.resumeReverts(ctx, v)
	c.forsake(ctx, v, passed)
}

// passed returns the time since the previous round of this term. It is capped, so that a leader
// that was frozen does not count its own pause against the disks.
func (c *caretaker) passed(term uint64) time.Duration {
	now := c.config.Clock()
	if c.term != term {
		c.term, c.looked, c.away, c.strain, c.unasked = term, now, nil, nil, nil
	}
	passed := min(now.Sub(c.looked), 2*careEvery)
	c.looked = now
	return passed
}

// markLostDisks marks disks as lost that were unavailable for RebuildAfter.
func (c *caretaker) markLostDisks(ctx context.Context, v *metadata.View, term uint64, passed time.Duration) {
	c.trackOutages(v, term, passed)
	var lost []string
	for _, id := range slices.Sorted(maps.Keys(c.away)) {
		switch {
		case c.away[id] < c.config.RebuildAfter || diskOf(v, id).GetLost() || len(lost) == lostAtOnce:
		case diskOf(v, id).GetNode() == "" && !v.Holds(id):
			c.away[id] = 0 // orphaned and empty: check again after another period
		default:
			lost = append(lost, id)
		}
	}
	if len(lost) == 0 {
		return
	}
	c.log.Warn("disks were unavailable for too long; rebuilding their replicas on other disks", "disks", len(lost), "disk_id", lost[0], "limit", c.config.RebuildAfter)
	_, err := c.propose(ctx, &metapb.Command{Kind: &metapb.Command_MarkDisks{MarkDisks: &metapb.MarkDisks{Disks: lost, Mark: metapb.MarkDisks_LOST}}})
	if err != nil {
		c.log.Warn("cannot mark unavailable disks as lost; will retry", "err", err)
	}
}

// strainDecay is the healthy time that cancels one unit of impaired time.
const strainDecay = 4

// trackOutages updates how long each disk has been unavailable or impaired. An impaired disk is
// timed even while it is lost, because a restart of its server clears that mark. Its time runs down
// slowly instead of restarting, so that a disk that is impaired only intermittently is replaced too.
func (c *caretaker) trackOutages(v *metadata.View, term uint64, passed time.Duration) {
	away, strain, impaired := map[string]time.Duration{}, map[string]time.Duration{}, c.nodes.replaceable(v)
	for _, d := range v.Disks() {
		id := d.GetId()
		before, known := c.away[id]
		if known {
			before += passed
		}
		switch {
		case impaired[id]:
			away[id] = max(before, c.strain[id])
			strain[id] = min(away[id], 2*c.config.RebuildAfter)
			continue
		case !d.GetLost() && c.nodes.lost(v, id, term):
			away[id] = before
		}
		if left := c.strain[id] - passed/strainDecay; left > 0 {
			strain[id] = left
		}
	}
	c.strain = strain
	c.away = away
	c.progress.setOutages(away)
}

// replacePrimaries grants volumes with background work to another node if their primary is down. A
// running primary opens such volumes by itself.
func (c *caretaker) replacePrimaries(ctx context.Context, v *metadata.View) {
	tried := 0
	for id := range v.Moves() { // these come first, because other moves queue behind them
		if tried < grantsAtOnce && !c.nodes.lately(v.Grant(id).GetNode()) && c.replacePrimary(ctx, v, id) {
			tried++
		}
	}
	for id := range v.Unsettled() {
		if id.Compare(c.behind.UUID) <= 0 || v.Move(id) != nil || c.nodes.lately(v.Grant(id).GetNode()) {
			continue
		}
		if tried == grantsAtOnce {
			return
		}
		tried, c.behind = tried+1, id
		c.replacePrimary(ctx, v, id)
	}
	c.behind = block.VolumeID{}
}

func (c *caretaker) replacePrimary(ctx context.Context, v *metadata.View, id block.VolumeID) (replaced bool) {
	holder := v.Grant(id).GetNode()
	why := "its data must move to other disks"
	if v.Move(id) == nil && v.Volume(id).GetIntegrity().GetRunning() != nil {
		why = "it is being scrubbed"
	}
	next, err := c.next(v, id, "", func(node string) bool { return c.nodes.up(node) && !c.stillDown(v, node) })
	if err == nil {
		err = c.grant(ctx, grantTo(next, id, fmt.Sprintf("%s and node %q does not answer", why, holder)))
	}
	if err != nil {
		c.log.Debug("no node can replace the unreachable primary to move the volume's data", "volume_id", id, "node", holder, "err", err)
	}
	return err == nil
}
