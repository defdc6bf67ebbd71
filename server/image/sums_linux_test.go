package image

import (
	"errors"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/vfs"
)

func realSummed(t *testing.T, mode Mode) *Image {
	t.Helper()
	fs, c := realDisk(t)
	c.Mode = mode
	d, err := Open(fs, c)
	if errors.Is(err, block.ErrUnsupported) {
		t.Skip(err)
	}
	testkit.Check(t, err)
	t.Cleanup(func() { _ = d.Close() })
	return summedImage(t, d, volA, 16*extent)
}

// outcome is a reusable completion.
type outcome chan error

func (c outcome) Complete(err error) { c <- err }
func (outcome) Settle()              {}

// poster executes operations that must take the asynchronous path. The file system declines an
// operation that is alone, so a read of the last block accompanies it.
type poster struct {
	t                *testing.T
	i                *Image
	company          *block.IO
	done, companions outcome
}

func newPoster(t *testing.T, i *Image) *poster {
	company := &block.IO{Op: block.OpRead, Offset: i.Size() - grain, Length: grain, Data: vfs.AlignedBuffer(grain)}
	return &poster{t: t, i: i, company: company, done: make(outcome, 1), companions: make(outcome, 1)}
}

func (p *poster) post(w *block.IO) error {
	accompanied := p.i.post(p.company, p.companions)
	posted := p.i.post(w, p.done)
	p.i.Submit(false)
	if accompanied {
		testkit.Check(p.t, <-p.companions)
	}
	if !posted {
		p.t.Skip("the system has no asynchronous I/O")
	}
	return <-p.done
}

func TestPostVerifiesAndSums(t *testing.T) {
	i := realSummed(t, Direct)
	p, data := newPoster(t, i), vfs.AlignedBuffer(2*grain)
	testkit.Check(t, do(i, put(1, 0, blocksOf("abc"))))
	copy(data, blocksOf("xy"))
	w := put(2, 0, data)
	testkit.Check(t, i.Reserve(w))
	testkit.Check(t, p.post(w))
	for _, buffer := range [][]byte{data[:grain], make([]byte, grain+16)[16:]} {
		read := func(off int64) error {
			return p.post(&block.IO{Op: block.OpRead, Offset: off, Length: grain, Data: buffer})
		}
		testkit.Check(t, read(0))
		isAll(t, buffer, 'x')
		tamper(t, i, grain, []byte{1})
		want(t, read(grain), block.ErrCorrupt)
		testkit.Check(t, i.source().Data.Raw.PunchHole(2*grain, grain))
		want(t, read(2*grain), block.ErrCorrupt)
	}
	if i.holdsPages() {
		t.Error("pages stay pinned")
	}
}

func TestChecksumsDoNotAllocate(t *testing.T) {
	if testkit.Race {
		t.Skip("the race detector makes pools drop buffers")
	}
	for _, mode := range []Mode{Buffered, Direct} {
		t.Run(mode.String(), func(t *testing.T) {
			i, p := realSummed(t, mode), aligned(fill(1, 2*grain))
			w, part, posts := put(1, extent-grain, p), put(1, extent+512, p[:512]), newPoster(t, i)
			read := &block.IO{Op: block.OpRead, Offset: w.Offset, Length: w.Length, Data: p}
			testkit.Check(t, do(i, w))
			paths := map[string]func() error{
				"Write":  func() error { return do(i, w) },
				"ReadAt": func() error { return errors.Join(i.ReadAt(p, w.Offset), i.ReadAt(p[:512], 512)) },
			}
			if mode == Direct {
				paths["Post"] = func() error { return errors.Join(i.Reserve(w), posts.post(w), posts.post(read)) }
			} else {
				paths["partial Write"] = func() error { return do(i, part) }
				paths["cached read"] = func() error { _, err := i.cached(read); return err }
				paths["cached write"] = func() error {
					testkit.Check(t, i.Reserve(w))
					_, err := i.cached(w)
					return err
				}
			}
			for name, path := range paths {
				if n := testkit.SteadyAllocs(50, func() { p[0]++; testkit.Check(t, path()) }); n > 0 {
					t.Errorf("%s allocates %v times", name, n)
				}
			}
		})
	}
}
