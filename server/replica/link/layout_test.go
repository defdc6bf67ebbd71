package link

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

func (m *memReplica) StoreLayout(_ context.Context, g block.Generation, l *block.Layout) error {
	if m.note("layout %d %+v", g, l); l == nil {
		return block.ErrTooLarge
	}
	return nil
}

func TestLayoutCalls(t *testing.T) {
	m := newReplica()
	c, ctx := dial(t, m), t.Context()
	seal := block.Seal{Generation: 2, Size: hello.Size, Layouts: true}
	if s, err := c.Seal(ctx, seal); err != nil || !s.Layouts {
		t.Errorf("%+v, %v", s, err)
	}
	l := &block.Layout{
		Volume: hello.Volume, Generation: 2, Serial: 4, Size: hello.Size, Replicas: []block.LayoutReplica{{Disk: hello.Disk, In: true}},
		ExtentGroups: []block.LayoutGroup{{Index: 9, Disks: []block.DiskID{hello.Disk}}},
	}
	testkit.Check(t, c.StoreLayout(ctx, 2, l))
	huge := *l
	huge.Description = strings.Repeat("x", block.MaxLayoutDescription+1)
	if err := c.StoreLayout(ctx, 2, &huge); !errors.Is(err, block.ErrTooLarge) {
		t.Errorf("a record beyond the limits: %v", err)
	}
	clone := block.Clone{Name: "s", Size: hello.Size, Generation: 1, ExtentGroups: []block.GroupIndex{9}, Snapshot: true, Identical: true, Description: "seven b"}
	testkit.Check(t, c.StartClone(ctx, 2, clone))
	want := []string{fmt.Sprintf("seal %+v", seal), fmt.Sprintf("layout 2 %+v", l), "layout 2 <nil>", fmt.Sprintf("cut 2 %+v", clone)}
	if !slices.Equal(m.calls, want) {
		t.Errorf("the copy saw %q", m.calls)
	}
}

func FuzzCloneDescription(f *testing.F) {
	f.Add(putClone(block.Clone{ExtentGroups: []block.GroupIndex{1, 2}, Description: "text"}))
	f.Fuzz(func(t *testing.T, p []byte) {
		r := &request{op: opStartClone, flags: flagDescribed, payload: len(p)}
		if r.check() != nil {
			return
		}
		if c, err := decodeClone(r, p); err == nil && len(putClone(c)) != len(p) {
			t.Fatalf("%x was decoded as %+v", p, c)
		}
	})
}
