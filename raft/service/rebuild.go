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
	careEvery       = 3 * time.Second
	lostAtOnce      = 16 // disks marked in one round, each with an event
	entrustedAtOnce = 8  // volumes looked after in one round
)

// caretaker is what the leader does so that runs move off disks that are gone,
// though nobody asks for anything: it says which are, and has somebody serve the
// volumes concerned. It has a share of each round only, so that a rack that fails
// starts no storm.
type caretaker struct {
	*Service
	term    uint64
	looked  time.Time                // last, in this term
	away    map[string]time.Duration // for how long it saw disks away, by id
	unasked map[string]time.Duration // for how long nobody asked for a volume that is being made, by id
	behind  block.VolumeID           // the last one looked after; zero: begin with the first
}

// care runs a caretaker while this server leads.
func (s *Service) care() {
	c := &caretaker{Service: s}
	tick := time.NewTicker(careEvery)
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
		case <-s.life.Done():
			return
		}
		if state, _ := s.consensus.Leadership(); state.Leads {
			s.beginTerm()
			c.round(state.Term)
		}
	}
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
		c.miss(ctx, v, term, passed)
	}
	c.entrust(ctx, v)
	c.forsake(ctx, v, passed)
}

// passed is the time since the last round of this term. Only time in which this leader looked
// counts: one that was stopped itself takes nobody for gone.
func (c *caretaker) passed(term uint64) time.Duration {
	now := c.config.Clock()
	if c.term != term {
		c.term, c.looked, c.away, c.unasked = term, now, nil, nil
	}
	passed := min(now.Sub(c.looked), 2*careEvery)
	c.looked = now
	return passed
}

// miss marks disks as lost that were away for too long.
func (c *caretaker) miss(ctx context.Context, v *metadata.View, term uint64, passed time.Duration) {
	c.look(v, term, passed)
	var lost []string
	for _, id := range slices.Sorted(maps.Keys(c.away)) {
		switch {
		case c.away[id] < c.config.RebuildAfter || len(lost) == lostAtOnce:
		case diskOf(v, id).GetNode() == "" && !v.Holds(id):
			c.away[id] = 0 // nobody has it, and nobody misses it: looked at again after that time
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

// look counts for how long disks are away.
func (c *caretaker) look(v *metadata.View, term uint64, passed time.Duration) {
	away := map[string]time.Duration{}
	for _, d := range v.Disks() {
		if id := d.GetId(); !d.GetLost() && c.nodes.lost(v, id, term) {
			if before, known := c.away[id]; known {
				away[id] = before + passed
			} else {
				away[id] = 0
			}
		}
	}
	c.away = away
}

// entrust has another node serve volumes that have runs to be moved, or something
// left over, if their primary is not there. A server that is opens them by itself.
func (c *caretaker) entrust(ctx context.Context, v *metadata.View) {
	tried := 0
	for id := range v.Unsettled() {
		holder := v.Grant(id).GetNode()
		if id.Compare(c.behind.UUID) <= 0 || c.nodes.lately(holder) {
			continue
		}
		if tried == entrustedAtOnce {
			return
		}
		tried, c.behind = tried+1, id
		next, err := c.next(v, id, "", c.nodes.up)
		if err == nil {
			err = c.grant(ctx, grantTo(next, id, fmt.Sprintf("its data must move to other disks and node %q does not answer", holder)))
		}
		if err != nil {
			c.log.Debug("no node can replace the unreachable primary to move the volume's data", "volume_id", id, "node", holder, "err", err)
		}
	}
	c.behind = block.VolumeID{}
}
