package image

import (
	"fmt"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
)

func TestClonesTrimsAndRevertsOnRealFileSystems(t *testing.T) {
	for _, kind := range []string{"xfs", "ext4"} {
		for _, mode := range []Mode{Buffered, Direct} {
			t.Run(kind+"/"+mode.String(), func(t *testing.T) {
				t.Parallel()
				const size = 16 << 20
				m := mount(t, kind)
				config := m.config(mode)
				config.Geometry.ExtentSize = 64 << 20
				k := realKin(t, m, config, size)
				k.write(volA, 0, size)
				k.snapshot(volB)
				k.write(volA, grain, grain)
				k.trim(volA, size/2, size/2)
				k.snapshot(volC)

				before := spaceUsed(t, k.disk)
				testkit.Check(t, k.start(volB, volD)())
				if grown := spaceUsed(t, k.disk) - before; kind == "xfs" && grown > size/16 {
					t.Errorf("a clone takes %d bytes", grown)
				}
				k.revert(volB)
				k.check(volA)

				finish, result := k.start(volB, volE), make(chan error, 1)
				go func() { result <- finish() }()
				for len(result) == 0 {
					k.write(volA, grid.Down(int64(k.random.Uint64()%size)), grain)
				}
				testkit.Check(t, <-result)
				k.check(volA, volB, volC, volD, volE)

				other := block.VolumeID{UUID: block.UUID{0xf}}
				k.write(volD, size/2, grain)
				testkit.Check(t, k.start(volD, other, cutsSnapshot)())
				changes, _ := block.NewChangeMap(size/2, size/2)
				testkit.Check(t, k.image(other).Diff(t.Context(), k.image(volB), changes))
				if list := slices.Collect(changes.Ranges()); len(list) != 1 || list[0].Length != grain {
					t.Errorf("a snapshot of another chain differs from the log in %v", list)
				}
			})
		}
	}
}

func TestClonesOfOneSnapshotShareOnXFS(t *testing.T) {
	for _, size := range []int64{3 << 20, 30 << 20} {
		t.Run(fmt.Sprint(size>>20, " MiB"), func(t *testing.T) {
			t.Parallel()
			m := mount(t, "xfs")
			config := m.config(Direct)
			config.Geometry.ExtentSize = 64 << 20
			k := realKin(t, m, config, size)
			k.write(volA, 0, size)
			k.snapshot(volB)
			for off := int64(0); off < size; off += 16 * grain {
				k.write(volA, off, 7*grain)
			}
			clone := func(n byte, relatives ...block.VolumeID) (id block.VolumeID, takes int64) {
				id, before := block.VolumeID{UUID: block.UUID{0xf, n}}, spaceUsed(t, k.disk)
				testkit.Check(t, k.start(volB, id, func(c *block.Clone) { c.Relatives = relatives })())
				takes = spaceUsed(t, k.disk) - before
				k.check(id)
				return id, takes
			}
			first, copied := clone(1, volA)
			second, beforeTheMetadata := clone(2, volA)
			k.write(second, 0, size) // so the third has to look further
			_, fromARelative := clone(3, second, volA, volB, first)
			if max(beforeTheMetadata, fromARelative) > size/10 { // a copy takes 7/16
				t.Errorf("three clones take %d, %d and %d bytes", copied, beforeTheMetadata, fromARelative)
			}
			k.check(volA, volB, first, second)
		})
	}
}
