package nbd_test

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd"
	"github.com/gabion-storage/gabion/nbd/client"
)

// An end-to-end test with the project's client: every operation and size, inline and asynchronous
// completion, simple and structured replies, one and four connections.
func TestOwnClient(t *testing.T) {
	for _, c := range []struct {
		name  string
		async bool
		cfg   client.Config
	}{
		{"in line", false, client.Config{}},
		{"async", true, client.Config{}},
		{"simple", false, client.Config{Simple: true}},
		{"four connections", false, client.Config{Connections: 4}},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := serve(t, func(_ *nbd.Config, s *served) { s.volume.Async = c.async })
			cl := s.dial(t, c.cfg)
			defer func() {
				if err := cl.Close(); err != nil {
					t.Errorf("Close: %v", err)
				}
			}()
			exercise(t, cl)
		})
	}
}

// undescribed is Exports that open a volume and cannot describe it for the moment.
type undescribed struct{ nbd.Exports }

func (undescribed) Describe(context.Context, string) (block.Info, error) {
	return block.Info{}, fmt.Errorf("%w: no leader", block.ErrUnavailable)
}

// A client can negotiate block status even while the volume briefly cannot be described.
func TestContextOfAVolumeThatIsAwayForAMoment(t *testing.T) {
	s := serve(t, func(cfg *nbd.Config, s *served) { cfg.Exports = undescribed{s.exports} })
	c := s.dial(t, client.Config{})
	if _, err := c.BlockStatus(0, size); err != nil {
		t.Error(err)
	}
	testkit.Check(t, c.Close())
}

// scratch returns the same two buffers to each caller, because fresh memory is costly under the
// race detector. Tests that use it cannot run in parallel.
var scratch = sync.OnceValues(func() (model, got []byte) { return make([]byte, size), make([]byte, size) })

func exercise(t *testing.T, c *client.Client) {
	t.Helper()
	seed := rand.Uint64()
	t.Logf("seed %d", seed)
	rnd := rand.New(rand.NewPCG(seed, 1))
	noise := rand.NewChaCha8([32]byte{byte(seed)})
	model, got := scratch()
	clear(model)
	clear(got)
	for range 30 {
		n := 512 << rnd.IntN(15) // to 8 MiB
		off := rnd.IntN((size-n)/512) * 512
		switch rnd.IntN(6) {
		case 0:
			testkit.Check(t, c.Trim(int64(off), int64(n)))
			clear(model[off : off+n])
		case 1:
			testkit.Check(t, c.Zero(int64(off), int64(n), rnd.IntN(2) == 0))
			clear(model[off : off+n])
		case 2:
			testkit.Check(t, c.Flush())
		default:
			p := make([]byte, n)
			_, _ = noise.Read(p)
			copy(model[off:], p)
			_, err := c.WriteAt(p, int64(off))
			testkit.Check(t, err)
		}
	}
	_, err := c.ReadAt(got, 0)
	testkit.Check(t, err)
	if !bytes.Equal(got, model) {
		t.Fatal("the volume differs from the model")
	}
	if c.Export().Allocation {
		all, err := c.BlockStatus(0, size)
		testkit.Check(t, err)
		at := int64(0)
		for _, s := range all {
			if s.Zero && int64(bytes.Count(model[at:at+s.Length], []byte{0})) != s.Length {
				t.Errorf("%d bytes at %d are said to be zero", s.Length, at)
			}
			at += s.Length
		}
		if at != size {
			t.Errorf("block status covers %d bytes of %d", at, size)
		}
	}
}
