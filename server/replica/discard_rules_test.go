package replica

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// discardCase has an image at generation 4, whose volume was reverted in generation 5.
type discardCase struct {
	*node
	Registry
	replica  *Replica
	seal     block.Seal
	reverted block.Generation
	lookup   func() error // its failure comes with the answer that would permit a removal
}

func (c *discardCase) RevertedIn(context.Context, block.VolumeID) (block.Generation, error) {
	return c.reverted, c.lookup()
}

func (c *discardCase) setAside() error { return c.replica.disk.Quarantine(c.replica.desc.ID, "test") }

func (c *discardCase) remove() {
	c.must(errors.Join(c.setAside(), c.replica.disk.Purge(c.replica.desc.ID)))
}

// replace leaves an image that was never sealed, as a clone does.
func (c *discardCase) replace() {
	c.remove()
	testkit.Must(c.replica.disk.CreateImage(c.replica.desc))
}

func (c *discardCase) beginSeal() { c.replica.seat.sealing.TryAcquire(1) }

func (c *discardCase) beforeSeal(ctx context.Context) error {
	return c.replica.discardBeforeSeal(ctx, c.seal)
}

func (c *discardCase) beforeClone(ctx context.Context) error {
	return c.replica.discardBeforeClone(ctx, c.replica.desc.ID)
}

const imageKept, imageSetAside, imageGone = "kept", "set aside", "gone"

type discardRows map[string]struct {
	change func(*discardCase)
	want   string
	err    error
}

func (rows discardRows) run(t *testing.T, when string, discard func(*discardCase, context.Context) error) {
	for name, row := range rows {
		synctest.Test(t, func(t *testing.T) {
			c := &discardCase{node: newNode(t, "/a"), seal: block.Seal{Generation: 7, Admitted: 6}, reverted: 5, lookup: func() error { return nil }}
			c.Registry, c.cfg.Registry = c.fates, c
			c.replica = c.sealed(c.open(), volume(), 4)
			t.Cleanup(func() { c.rules.Clear(); c.must(c.replica.store.Close()) })
			row.change(c)
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			got, err := imageGone, discard(c, ctx)
			if d := c.replica.disk; len(d.Images()) > 0 {
				got = imageKept
			} else if len(d.Quarantined()) > 0 {
				got = imageSetAside
			}
			if got != row.want || !errors.Is(err, row.err) || errors.Is(err, block.ErrNotFound) {
				t.Errorf("%s, %s: the image is %s with %v, want %s with %v", when, name, got, err, row.want, row.err)
			}
		})
	}
}

func TestDiscardRules(t *testing.T) {
	fault := func(rule string) func(*discardCase) { return func(c *discardCase) { c.must(c.rules.Add(rule)) } }
	unanswered := func(c *discardCase) { c.lookup = func() error { return block.ErrNotFound } }
	rows := discardRows{
		"older than the revert":      {func(*discardCase) {}, imageGone, nil},
		"as old as the revert":       {func(c *discardCase) { c.reverted = 4 }, imageKept, nil},
		"newer than the revert":      {func(c *discardCase) { c.reverted = 3 }, imageKept, nil},
		"never reverted":             {func(c *discardCase) { c.reverted = 0 }, imageKept, nil},
		"a registry without reverts": {func(c *discardCase) { c.replica.store.cfg.Registry = c.fates }, imageKept, nil},
		"set aside earlier":          {func(c *discardCase) { c.must(c.setAside()) }, imageSetAside, nil},
		"set aside meanwhile":        {func(c *discardCase) { c.lookup = c.setAside }, imageGone, nil},
		"the lookup fails":           {unanswered, imageKept, block.ErrUnavailable},
		"Quarantine fails":           {fault("rename * * enospc"), imageKept, block.ErrNoSpace},
		"Purge fails":                {fault("unlink head.img #1 enospc"), imageSetAside, block.ErrNoSpace},
	}
	rows.run(t, "before a seal", (*discardCase).beforeSeal)
	rows.run(t, "before a clone", (*discardCase).beforeClone)
}

func TestDiscardRulesOfASeal(t *testing.T) {
	groups := []block.GroupIndex{0}
	plain := func(c *discardCase) {
		c.must(c.replica.store.Close())
		c.must(c.rules.Add("clone * * unsupported"))
		c.replica = c.sealed(c.open(), c.replica.desc, 4)
		c.seal.Allocated, c.seal.Size = groups, c.replica.desc.Size
	}
	discardRows{
		"the seal is repeated":     {func(c *discardCase) { c.seal.Generation = 4 }, imageKept, nil},
		"the seal is stale":        {func(c *discardCase) { c.seal.Generation = 3 }, imageKept, nil},
		"the admission is reached": {func(c *discardCase) { c.seal.Admitted = 4 }, imageKept, nil},
		"no member":                {func(c *discardCase) { c.seal.Admitted = 0 }, imageGone, nil},
		"a member with reflink":    {func(c *discardCase) { c.seal.Allocated, c.seal.Size = groups, c.replica.desc.Size }, imageGone, nil},
		"a member without reflink": {plain, imageKept, nil},
		"it has no extent group":   {func(c *discardCase) { plain(c); c.seal.Allocated = nil }, imageGone, nil},
		"it was never admitted":    {func(c *discardCase) { plain(c); c.seal.Admitted = 0 }, imageGone, nil},
		"the volume has shrunk":    {func(c *discardCase) { plain(c); c.seal.Size -= 4096 }, imageGone, nil},
	}.run(t, "before a seal", (*discardCase).beforeSeal)
}

func TestDiscardRulesOfAClone(t *testing.T) {
	writing := func(c *discardCase) { testkit.Must(c.replica.enter(4)); c.t.Cleanup(c.replica.seat.exit) }
	meanwhile := func(change func(*discardCase)) func(*discardCase) {
		return func(c *discardCase) {
			c.beginSeal()
			go func() { synctest.Wait(); change(c); c.replica.seat.sealing.Release(1) }()
		}
	}
	discardRows{
		"an unused image needs no wait": {func(c *discardCase) { c.replace(); c.beginSeal() }, imageKept, nil},
		"a seal does not end":           {(*discardCase).beginSeal, imageKept, block.ErrUnavailable},
		"a write does not end":          {writing, imageKept, block.ErrUnavailable},
		"replaced during the wait":      {meanwhile((*discardCase).replace), imageKept, nil},
		"removed during the wait":       {meanwhile((*discardCase).remove), imageGone, nil},
		"an earlier attempt kept it":    {func(c *discardCase) { c.reverted = 0; c.must(c.beforeClone(c.t.Context())); c.reverted = 5 }, imageGone, nil},
	}.run(t, "before a clone", (*discardCase).beforeClone)
}
