package image

import (
	"bytes"
	"path/filepath"
	"slices"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/vfs"
)

func TestWrittenZerosLeaveHoles(t *testing.T) {
	for _, kind := range []string{"xfs", "ext4"} {
		for _, mode := range []Mode{Buffered, Direct} {
			t.Run(kind+" "+mode.String(), func(t *testing.T) { writeZerosAroundData(t, mount(t, kind), mode) })
		}
	}
}

func writeZerosAroundData(t *testing.T, m *mounted, mode Mode) {
	const size = 1 << 20
	_, err := Init(vfs.OS{}, m.point, labCluster, labConfig().Geometry)
	testkit.Check(t, err)
	d := m.open(m.config(mode))
	defer d.Close()
	i := summedImage(t, d, volA, size)
	content := make([]byte, size)
	write := func(off int, p []byte, wantBlocks int64) {
		t.Helper()
		copy(content[off:], p)
		data := vfs.AlignedBuffer(size)[:len(p)]
		copy(data, p)
		testkit.Check(t, writeFastest(i, put(1, int64(off), data)))
		var stat unix.Stat_t
		testkit.Check(t, unix.Stat(filepath.Join(m.point, device.VolumesDir, volA.String(), datafile.FileName), &stat))
		if got := stat.Blocks * 512 / grain; got != wantBlocks {
			t.Errorf("%d blocks are allocated after %d bytes at %d, want %d", got, len(p), off, wantBlocks)
		}
		if !bytes.Equal(get(t, i, 0, size), content) {
			t.Errorf("the content differs after %d bytes at %d", len(p), off)
		}
	}
	write(0, make([]byte, size), 0)
	write(0, make([]byte, grain), 0) // its dirty bits are set, so it tries the non-blocking paths
	write(512, make([]byte, 512), 0)
	write(4*grain, fill(1, 3*grain), 3)
	testkit.Check(t, i.Sync())
	write(20*grain, slices.Concat(make([]byte, 2*grain-1), []byte{1}), 5)
	write(4*grain+512, make([]byte, grain), 5)
	write(0, make([]byte, size), 5) // over holes, synced data and unsynced data
}
