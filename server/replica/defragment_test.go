package replica

import (
	"bytes"
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
	"github.com/gabion-storage/gabion/internal/testkit/mountns"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/vfs"
)

func TestMain(m *testing.M) { mountns.Main(m.Run) }

func TestStoreDefragmentsItsDisks(t *testing.T) {
	t.Parallel()
	const blocks, size = 64, 4096
	_, point := loopdisk.MountTemp(t, "xfs")
	synctest.Test(t, func(t *testing.T) {
		n := newNode(t)
		n.cfg.FS, n.cfg.Paths, n.cfg.StateDir, n.cfg.Mode = vfs.OS{}, []string{point}, t.TempDir(), image.Direct
		s := n.open()
		defer n.run(s)()
		rep := n.sealed(s, volume(), 1)
		for _, at := range rand.New(rand.NewPCG(1, 1)).Perm(blocks) {
			w := &block.IO{Generation: 1, Op: block.OpWrite, Offset: int64(at) * size, Length: size, Data: bytes.Repeat([]byte{1}, size)}
			n.must(rep.Reserve(w))
			n.must(rep.Write(w))
		}
		time.Sleep(defragmentEvery + time.Second)
		if got := s.Reports()[0].Defragmented; got != blocks*size {
			t.Errorf("%d bytes were defragmented, want %d", got, blocks*size)
		}
	})
}

func TestDefragmentingYieldsToClients(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var clients neighbours
		rest := yieldTo(t.Context(), &clients)
		for _, c := range []struct {
			used       bool
			work, rest time.Duration
		}{{true, time.Second, 15 * time.Second}, {false, time.Second, time.Second}, {true, time.Hour, longestRest}} {
			if time.Sleep(c.work); c.used {
				clients.use(new(seat))
			}
			if began := time.Now(); !rest() || time.Since(began) != c.rest {
				t.Errorf("%+v: it rested for %v", c, time.Since(began))
			}
		}
	})
}
