package image

import (
	"math/rand/v2"
	"os"
	"path/filepath"
	"strconv"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/vfs"
)

// realKin is newKin on a mounted file system.
func realKin(t *testing.T, m *mounted, config Config, size int64) *kin {
	_, err := Init(vfs.OS{}, m.point, labCluster, config.Geometry)
	testkit.Check(t, err)
	k := &kin{t: t, disk: m.open(config), content: map[block.VolumeID][]byte{volA: make([]byte, size)}, last: 1, random: rand.NewChaCha8([32]byte{})}
	t.Cleanup(func() { _ = k.disk.Close() })
	summedImage(t, k.disk, volA, size)
	return k
}

// stuff lets another program take every free block, and returns the function that frees them.
func (m *mounted) stuff() (free func()) {
	path, off := filepath.Join(m.point, "other"), 0
	for step := 256 << 20; step >= 1024; step /= 2 {
		for command("fallocate", "-o", strconv.Itoa(off), "-l", strconv.Itoa(step), path) == nil {
			off += step
		}
	}
	return func() { testkit.Check(m.t, os.Truncate(path, 0)) }
}

func TestDeletionOnADiskThatFilledWhileItWasClosed(t *testing.T) {
	const size, unneeded, reserve = 16 << 20, 10 << 20, 6 << 20
	for _, kind := range []string{"xfs", "ext4"} {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			m := mount(t, kind)
			config := m.config(Direct)
			config.Reserve, config.Geometry.ExtentSize = reserve, block.DefaultExtentSize
			k := realKin(t, m, config, size)
			k.middleLog(size, unneeded)
			testkit.Check(t, k.start(volB, volD)())
			testkit.Check(t, k.disk.Close())
			free := m.stuff()

			k.disk = m.open(config)
			k.deleteAndTidy(volC)
			if got := testkit.Must(k.disk.Usage()).Available; got < unneeded-reserve {
				t.Errorf("%d bytes are free after the deletion", got)
			}
			k.hasDeletedLayers(1)
			k.check(volA, volB, volD)

			free()
			before := spaceUsed(t, k.disk)
			testkit.Check(t, k.disk.Tidy(t.Context()))
			k.hasDeletedLayers(0)
			k.check(volA, volB, volD)
			if grown := spaceUsed(t, k.disk) - before; grown > indexSlack {
				t.Errorf("the merge has taken %d bytes", grown)
			}
		})
	}
}
