package kernel_test

import (
	"errors"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/nbd/kernel"
)

// oneUnreadable is a kernel that cannot read one device, and counts its listings.
type oneUnreadable struct {
	kernel.Kernel
	index, listings int
}

func (k *oneUnreadable) Places() ([]kernel.Place, error) {
	k.listings++
	return k.Kernel.Places()
}

func (k *oneUnreadable) Node(index int) (kernel.Node, error) {
	if index == k.index {
		return kernel.Node{}, block.ErrUnavailable
	}
	return k.Kernel.Node(index)
}

func TestFindAllListsOnceAndSkipsAnUnreadableDevice(t *testing.T) {
	bothKinds(t, func(t *testing.T, r *rig) {
		m, stop := r.run()
		defer stop()
		bad, good := r.attach(m, r.volume()), r.attach(m, r.volume())
		if all, err := m.FindAll(); err != nil || len(all) != 2 {
			t.Errorf("%+v, %v", all, err)
		}
		k := &oneUnreadable{Kernel: r.f, index: bad.Index}
		other := r.manager(func(c *kernel.Config) { c.Kernel = k })
		defer func() { _ = other.Close() }()
		k.listings = 0
		all, err := other.FindAll()
		if !errors.Is(err, block.ErrUnavailable) || len(all) != 1 || all[0].Volume != good.Volume || k.listings != 1 {
			t.Errorf("after %d listings: %+v, %v", k.listings, all, err)
		}
	})
}
