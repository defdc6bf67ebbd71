package replica

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image"
)

// bubble is a clock that goes by the time of a synctest bubble.
type bubble struct{ machine }

func (bubble) Now() time.Duration { return time.Duration(time.Now().UnixNano()) }

// seal seals another Replica, and says how long that took.
func (n *node) seal(s *Store, v image.Description, by block.Seal) time.Duration {
	n.t.Helper()
	rep, err := s.Replica(v, s.Reports()[0].ID)
	n.must(err)
	began := time.Now()
	by.Size, by.Allocated = v.Size, []block.GroupIndex{0}
	_, err = rep.Seal(n.t.Context(), by)
	n.must(err)
	return time.Since(began)
}

func TestSealWaitsForALease(t *testing.T) {
	for _, c := range []struct {
		name string
		by   block.Seal
		then func(n *node, rep *Replica) // after the read lease is granted
		want time.Duration
	}{
		{"held", block.Seal{Generation: 6}, nil, block.LeaseTime},
		{"partly over", block.Seal{Generation: 6}, func(*node, *Replica) { time.Sleep(700 * time.Millisecond) }, 300 * time.Millisecond},
		{"its own", block.Seal{Generation: 5}, nil, 0},
		{"the holder is dead", block.Seal{Generation: 6, Heir: true}, nil, 0},
		{"another holder is dead", block.Seal{Generation: 7, Heir: true}, nil, block.LeaseTime},
		{"given back", block.Seal{Generation: 6}, func(_ *node, rep *Replica) { rep.EndLease(5) }, 0},
		{"given back by an older one", block.Seal{Generation: 6}, func(_ *node, rep *Replica) { rep.EndLease(4) }, block.LeaseTime},
		{"given back meanwhile", block.Seal{Generation: 6}, func(_ *node, rep *Replica) {
			time.AfterFunc(200*time.Millisecond, func() { rep.EndLease(5) })
		}, 200 * time.Millisecond},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				n := newNode(t, "/a")
				s, v := n.open(), volume()
				time.Sleep(time.Minute)
				rep := n.sealed(s, v, 5)
				n.must(rep.GrantLease(t.Context(), 5))
				if c.then != nil {
					c.then(n, rep)
				}
				if took := n.seal(s, v, c.by); took != c.want {
					t.Errorf("sealed after %v, not %v", took, c.want)
				}
				if err := rep.GrantLease(t.Context(), 5); err == nil {
					t.Error("who was succeeded got another promise")
				}
				n.must(s.Close())
			})
		})
	}
}

// A newly started process assumes that its predecessor granted a read lease.
func TestH13ReplicaForgetsItsLease(t *testing.T) {
	for _, c := range []struct {
		name string
		by   block.Seal
		up   time.Duration // for how long the new process runs
		want time.Duration
	}{
		{"another node's", block.Seal{Generation: 6}, 100 * time.Millisecond, 900 * time.Millisecond},
		{"started long ago", block.Seal{Generation: 6}, time.Minute, 0},
		{"the holder is dead", block.Seal{Generation: 6, Heir: true}, 0, 0},
		{"the holder goes on", block.Seal{Generation: 5}, 0, 0},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				n := newNode(t, "/a")
				s, v := n.open(), volume()
				n.must(n.sealed(s, v, 5).GrantLease(t.Context(), 5))
				n.must(s.Close())
				s = n.open()
				time.Sleep(c.up)
				if took := n.seal(s, v, c.by); took != c.want {
					t.Errorf("sealed after %v, not %v", took, c.want)
				}
				n.must(s.Close())
			})
		})
	}
}

// A cancelled seal leaves the replica closed and honours the read lease.
func TestSealThatDoesNotOutwaitALease(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newNode(t, "/a")
		s, v := n.open(), volume()
		rep := n.sealed(s, v, 5)
		n.must(rep.GrantLease(t.Context(), 5))
		ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()
		if _, err := rep.Seal(ctx, block.Seal{Generation: 6, Size: v.Size, Allocated: []block.GroupIndex{0}}); !errors.Is(err, block.ErrUnavailable) {
			t.Errorf("sealed: %v", err)
		}
		if err := write(rep, 5, 1, 'a'); !errors.Is(err, block.ErrStale) {
			t.Errorf("a write of who is being succeeded: %v", err)
		}
		if took := n.seal(s, v, block.Seal{Generation: 6}); took != 900*time.Millisecond {
			t.Errorf("sealed after %v", took)
		}
		n.must(s.Close())
	})
}
