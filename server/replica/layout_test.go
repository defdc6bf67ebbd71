package replica

import (
	"errors"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
)

func TestLayoutRecords(t *testing.T) {
	n, v, ctx := newNode(t, "a"), volume(), t.Context()
	s := n.open()
	rep := n.sealed(s, v, 1)
	n.must(write(rep, 1, 1, 'x'))
	disk := rep.Disk()
	layout := func(g block.Generation) *block.Layout {
		return &block.Layout{
			Volume: v.ID, Generation: g, Serial: 1, Size: v.Size, Replicas: []block.LayoutReplica{{Disk: disk, In: true}},
			ExtentGroups: []block.LayoutGroup{{Index: 0, Disks: []block.DiskID{disk}}},
		}
	}
	seal := func(g block.Generation, layouts bool) error {
		_, err := n.replica(s, v, 0).Seal(ctx, block.Seal{Generation: g, Size: v.Size, Allocated: []block.GroupIndex{0}, Layouts: layouts})
		return err
	}
	expect := func(when string, current bool) {
		t.Helper()
		f, err := s.Find(disk, v.ID)
		n.must(err)
		if f.Current != current || f.Description.Whole != current || f.Layout.Generation != 1 || !slices.Equal(f.Written, []block.GroupIndex{0}) {
			t.Errorf("%s: %+v", when, f)
		}
	}
	n.must(rep.StoreLayout(ctx, 1, layout(1)))
	n.must(seal(3, true))
	if err := errors.Join(rep.StoreLayout(ctx, 1, nil), seal(2, false)); !errors.Is(err, block.ErrStale) {
		t.Errorf("superseded primaries got %v", err)
	}
	expect("after a seal by a primary that keeps records", true)
	n.must(seal(4, false))
	expect("after a seal by an older primary", false)
	n.must(seal(5, true))
	expect("before the next record", false)

	if ids, err := s.Volumes(disk); err != nil || !slices.Equal(ids, []block.VolumeID{v.ID}) {
		t.Errorf("volumes: %v, %v", ids, err)
	}
	if _, err := s.Find(disk, volume().ID); !errors.Is(err, block.ErrNotFound) {
		t.Errorf("an unknown volume: %v", err)
	}
}
