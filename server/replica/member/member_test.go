package member

import (
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/iosched"
)

// plain is a replica with only the released methods that these tests call.
type plain struct {
	Base
	calls []string
}

func (p *plain) note(call string) error {
	p.calls = append(p.calls, call)
	return nil
}

func (p *plain) Reserve(*block.IO) error                      { return p.note("Reserve") }
func (p *plain) TryPost(*block.IO, block.Completion) bool     { return false }
func (p *plain) Write(*block.IO) error                        { return p.note("Write") }
func (p *plain) Sync(context.Context, block.Generation) error { return p.note("Sync") }

func (p *plain) ClearMarks(_ context.Context, _ block.Generation, _ block.Sequence, equal bool) error {
	if !equal {
		return nil
	}
	return p.note("ClearMarks")
}

// own has a Start, like replica.Copy.
type own struct{ *plain }

func (o *own) Start(iosched.Request, *iosched.Batch) { _ = o.note("Start") }
func (o *own) Self() Base                            { return o }
func (o *own) Abandon()                              { _ = o.note("Abandon") }

// overriding inherits that Start.
type overriding struct{ *own }

func (o overriding) Write(*block.IO) error { return o.note("overriding Write") }

// far is a primary.Poster, and farSyncing a primary.SyncPoster.
type (
	far        struct{ *plain }
	farSyncing struct {
		far
		chains bool
	}
)

func (f far) Post(*block.IO, block.Completion) { _ = f.note("Post") }
func (f far) Err() error                       { return block.ErrUnavailable }
func (f far) Close()                           { _ = f.note("Close") }

func (f farSyncing) ChainsSyncs() bool                           { return f.chains }
func (f farSyncing) PostSync(block.Generation, block.Completion) { _ = f.note("PostSync") }

func (f farSyncing) PostThenSync(*block.IO, block.Completion, block.Completion) {
	_ = f.note("PostThenSync")
}

type ignored struct{}

func (ignored) Complete(error) {}
func (ignored) Settle()        {}

// Each kind of replica gets a write, a durable one if it chains syncs, and a sync. It is then closed.
func TestStartReachesEveryKindOfReplica(t *testing.T) {
	for name, c := range map[string]struct {
		wrap   func(*plain) Base
		remote bool
		want   []string
	}{
		"plain":  {func(p *plain) Base { return p }, false, []string{"Reserve", "Write", "Reserve", "Write", "Sync", "Sync"}},
		"native": {func(p *plain) Base { return &own{p} }, false, []string{"Start", "Start", "Start", "Abandon"}},
		"embedded native": {
			func(p *plain) Base { return overriding{&own{p}} }, false,
			[]string{"Reserve", "overriding Write", "Reserve", "overriding Write", "Sync", "Sync", "Abandon"},
		},
		"poster":       {func(p *plain) Base { return far{p} }, true, []string{"Post", "Sync", "Close"}},
		"older server": {func(p *plain) Base { return farSyncing{far{p}, false} }, true, []string{"Post", "PostSync", "Close"}},
		"sync poster":  {func(p *plain) Base { return farSyncing{far{p}, true} }, true, []string{"Post", "PostThenSync", "PostSync", "Close"}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				p := new(plain)
				r := Of(c.wrap(p))
				start := func(op block.Op, synced block.Completion) {
					r.Start(iosched.Request{Context: t.Context(), IO: &block.IO{Op: op}, Done: ignored{}, Synced: synced}, nil)
					synctest.Wait()
				}
				if start(block.OpWrite, nil); r.ChainsSyncs {
					start(block.OpWrite, ignored{})
				}
				start(block.OpFlush, nil)
				r.Close()
				if !slices.Equal(p.calls, c.want) || r.Remote != c.remote || (r.Err() != nil) != c.remote {
					t.Errorf("calls %q, remote %t, error %v", p.calls, r.Remote, r.Err())
				}
				if Of(r) != r {
					t.Error("a complete replica was wrapped again")
				}
			})
		})
	}
}

func TestMissingMethods(t *testing.T) {
	p, ctx := new(plain), t.Context()
	r := Of(p)
	_, stale := r.Stale(ctx, 1)
	_, fill := r.Fill(nil)
	_, hole := r.IsHole(1, 0, 0)
	_, offer := r.Offer(nil, 0, nil)
	for n, err := range []error{
		r.Inspect(ctx, block.Inspection{}, nil), r.Resolve(ctx, 1, nil), stale, r.Fetch(ctx, block.Inspection{}, nil, nil), fill, hole, offer,
		r.Compare(ctx, block.Comparison{}, nil), r.StoreLayout(ctx, 1, nil), r.StoreStamp(ctx, 1, 1),
	} {
		if !errors.Is(err, block.ErrUnsupported) {
			t.Errorf("call %d: %v", n, err)
		}
	}
	if r.Fills || r.KeepsLayouts || r.Congested() || r.Shared() || r.Standstill() != 0 || OfLocal(p).TryReserve(nil) {
		t.Errorf("%+v reports something", r)
	}
	if err := r.ExpireMarks(ctx, 1, 1); err != nil || !slices.Equal(p.calls, []string{"ClearMarks"}) {
		t.Errorf("ExpireMarks: %v, calls %q", err, p.calls)
	}
	if !r.TryReserve(nil) {
		t.Error("a primary's reservation needs a goroutine")
	}
}
