package image

import (
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/block"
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
					k.write(volA, down(int64(k.random.Uint64()%size)), grain)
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
