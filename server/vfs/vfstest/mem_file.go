package vfstest

import (
	"io"
	"maps"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// maxOlder bounds how many earlier contents of a block are remembered: the
// durable one and the newest of the others.
const maxOlder = 8

type memFile struct {
	m     *Mem
	n     *memNode
	name  string
	life  int
	flag  vfs.Flag
	posts *poster
}

func (f *memFile) enter(op string) error {
	f.m.mu.Lock()
	if f.life != f.m.life || f.n == nil {
		f.m.mu.Unlock()
		return &vfs.OpError{Op: op, Name: f.name, Kind: block.ErrIO, Cause: errDead}
	}
	return nil
}

// enterIO also enforces the alignment rules of direct I/O, so that in-memory tests catch mistakes.
func (f *memFile) enterIO(op string, p []byte, off int64, writes bool) error {
	if off < 0 || f.flag&vfs.Direct != 0 && (off%vfs.DirectAlign != 0 || !vfs.Aligned(p)) || writes && f.flag&vfs.ReadOnly != 0 {
		return memErr(op, f.name, block.ErrInvalid)
	}
	return f.enter(op)
}

func (f *memFile) ReadAt(p []byte, off int64) (int, error) {
	if err := f.enterIO("read", p, off, false); err != nil {
		return 0, err
	}
	defer f.m.mu.Unlock()
	n := int(max(0, min(int64(len(p)), f.n.size-off)))
	for done := 0; done < n; {
		at := off + int64(done)
		in := at % memBlock
		part := p[done:min(n, done+int(memBlock-in))]
		if b := f.n.blocks[at/memBlock]; b != nil {
			copy(part, b[in:])
		} else {
			clear(part)
		}
		done += len(part)
	}
	if n < len(p) {
		return n, io.EOF
	}
	return n, nil
}

func (f *memFile) WriteAt(p []byte, off int64) (int, error) {
	if err := f.enterIO("write", p, off, true); err != nil {
		return 0, err
	}
	defer f.m.mu.Unlock()
	done := 0
	for done < len(p) {
		at := off + int64(done)
		in := at % memBlock
		part := p[done:min(len(p), done+int(memBlock-in))]
		if !f.mapped(at/memBlock) && f.m.used+memBlock > f.m.capacity {
			return done, memErr("write", f.name, block.ErrNoSpace)
		}
		f.edit(at/memBlock, func(b *[memBlock]byte) { copy(b[in:], part) })
		done += len(part)
		f.n.writtenEnd = max(f.n.writtenEnd, at+int64(len(part)))
		if end := at + int64(len(part)); end > f.n.size {
			f.resize(end)
		}
	}
	return done, nil
}

// mapped reports whether a block is allocated and unshared, so that changing it takes no space.
func (f *memFile) mapped(i int64) bool {
	b := f.n.blocks[i]
	return b != nil && f.m.shared[b] == 0
}

// edit replaces a block with a modified copy and records the previous version.
func (f *memFile) edit(i int64, change func(*[memBlock]byte)) {
	b := new([memBlock]byte)
	if old := f.n.blocks[i]; old != nil {
		*b = *old
		f.m.drop(old)
	}
	f.m.used += memBlock
	change(b)
	f.remember(i)
	f.n.blocks[i] = b
}

func (f *memFile) remember(i int64) {
	h := append(f.n.older[i], f.n.blocks[i])
	if len(h) > maxOlder {
		h = slices.Delete(h, 1, 2)
	}
	f.n.older[i] = h
}

func (f *memFile) resize(size int64) {
	f.n.sizes = append(f.n.sizes, f.n.size)
	f.n.size = size
}

func (f *memFile) TryReadAt(p []byte, off int64) (int, error) {
	if f.flag&vfs.Direct != 0 {
		return 0, block.ErrUnsupported
	}
	n, err := f.ReadAt(p, off)
	if err == io.EOF { //nolint:errorlint // ReadAt returns it bare
		err = nil
	}
	return n, err
}

func (f *memFile) PostRead(p []byte, off int64, c block.Completion) bool {
	return f.posts.read(p, off, c)
}

func (f *memFile) PostWrite(p []byte, off int64, c block.Completion) bool {
	return f.posts.write(p, off, c, false)
}

func (f *memFile) PostDurable(p []byte, off int64, c block.Completion) bool {
	return f.posts.write(p, off, c, true)
}

func (f *memFile) Submit(wait bool) { f.posts.submit(wait) }

func (f *memFile) Datasync() error {
	if err := f.enter("datasync"); err != nil {
		return err
	}
	defer f.m.mu.Unlock()
	clear(f.n.older)
	if len(f.n.sizes) > 0 {
		// The size becomes durable only as far as needed to read the written data.
		f.n.sizes = []int64{max(f.n.sizes[0], min(f.n.size, f.n.writtenEnd))}
	}
	return nil
}

// syncRange makes a range of whole blocks durable, and the size as far as the range needs it.
func (f *memFile) syncRange(off, length int64) error {
	if err := f.enter("datasync"); err != nil {
		return err
	}
	defer f.m.mu.Unlock()
	for at := off; at < off+length; at += memBlock {
		delete(f.n.older, at/memBlock)
	}
	for n, size := range f.n.sizes {
		f.n.sizes[n] = max(size, off+length)
	}
	return nil
}

func (f *memFile) Sync() error {
	if err := f.enter("sync"); err != nil {
		return err
	}
	defer f.m.mu.Unlock()
	clear(f.n.older)
	f.n.sizes, f.n.writtenEnd = nil, 0
	return nil
}

func (f *memFile) PunchHole(off, length int64) error {
	if err := f.enter("punch"); err != nil {
		return err
	}
	defer f.m.mu.Unlock()
	if off < 0 || length <= 0 {
		return memErr("punch", f.name, block.ErrInvalid)
	}
	f.zeroBlocks(off, min(off+length, f.n.size), true)
	return nil
}

// zeroBlocks zeroes [off, end) and, if free is set, deallocates its whole blocks. It iterates over
// the allocated blocks, because the range may span terabytes.
func (f *memFile) zeroBlocks(off, end int64, free bool) {
	for _, i := range slices.Sorted(maps.Keys(f.n.blocks)) {
		start := i * memBlock
		from, to := max(off, start), min(end, start+memBlock)
		switch {
		case from >= to:
		case free && (to-from == memBlock || from == start && to == f.n.size):
			f.remember(i)
			f.m.drop(f.n.blocks[i])
			delete(f.n.blocks, i)
		default:
			f.edit(i, func(b *[memBlock]byte) { clear(b[from-start : to-start]) })
		}
	}
}

func (f *memFile) ZeroRange(off, length int64) error {
	if err := f.enter("zero"); err != nil {
		return err
	}
	defer f.m.mu.Unlock()
	if off < 0 || length <= 0 {
		return memErr("zero", f.name, block.ErrInvalid)
	}
	f.zeroBlocks(off, off+length, false)
	for i := off / memBlock; i <= (off+length-1)/memBlock; i++ {
		if f.mapped(i) {
			continue
		}
		if f.m.used+memBlock > f.m.capacity {
			return memErr("zero", f.name, block.ErrNoSpace)
		}
		f.edit(i, func(*[memBlock]byte) {})
	}
	return nil
}

func (f *memFile) Truncate(size int64) error {
	if err := f.enter("truncate"); err != nil {
		return err
	}
	defer f.m.mu.Unlock()
	if size < 0 {
		return memErr("truncate", f.name, block.ErrInvalid)
	}
	if size < f.n.size {
		f.zeroBlocks(size, f.n.size, true)
	}
	f.resize(size)
	return nil
}

// Evict has nothing to drop: nothing is cached that differs from the disk.
func (f *memFile) Evict() error {
	if err := f.enter("evict"); err != nil {
		return err
	}
	f.m.mu.Unlock()
	return nil
}

func (f *memFile) SeekData(off int64) (int64, error) {
	if err := f.enter("seek"); err != nil {
		return 0, err
	}
	defer f.m.mu.Unlock()
	best := int64(-1)
	for i := range f.n.blocks {
		if start := i * memBlock; start+memBlock > off && start < f.n.size && (best < 0 || start < best) {
			best = start
		}
	}
	if best < 0 || off >= f.n.size {
		return 0, io.EOF
	}
	return max(best, off), nil
}

func (f *memFile) SeekHole(off int64) (int64, error) {
	if err := f.enter("seek"); err != nil {
		return 0, err
	}
	defer f.m.mu.Unlock()
	if off >= f.n.size {
		return 0, io.EOF
	}
	for at := off; at < f.n.size; at = (at/memBlock + 1) * memBlock {
		if f.n.blocks[at/memBlock] == nil {
			return at, nil
		}
	}
	return f.n.size, nil
}

func (f *memFile) Mapped(off, length int64) (bool, error) {
	if err := f.enter("map"); err != nil {
		return false, err
	}
	defer f.m.mu.Unlock()
	for i := off / memBlock; i <= (off+length-1)/memBlock; i++ {
		if !f.mapped(i) {
			return false, nil
		}
	}
	return true, nil
}

// CloneRange shares the current blocks. src can still lose its unsynced data, because write-back
// does not make it durable.
func (f *memFile) CloneRange(src vfs.File, srcOff, off, length int64) error {
	return f.share(src, srcOff, off, length, func(_, _ *[memBlock]byte) bool { return true })
}

// share replaces those blocks of a range by src's for which replaces returns true.
func (f *memFile) share(src vfs.File, srcOff, off, length int64, replaces func(from, to *[memBlock]byte) bool) error {
	s, ok := src.(*memFile)
	if !ok || s.m != f.m {
		return memErr("clone", f.name, block.ErrUnsupported)
	}
	if err := f.enter("clone"); err != nil {
		return err
	}
	defer f.m.mu.Unlock()
	end, srcEnd := off+length, srcOff+length
	if s.n == nil || min(off, srcOff) < 0 || length <= 0 || (off|srcOff)%memBlock != 0 || srcEnd > s.n.size || end%memBlock != 0 && srcEnd != s.n.size {
		return memErr("clone", f.name, block.ErrInvalid)
	}
	for i := off / memBlock; i*memBlock < end; i++ {
		b, old := s.n.blocks[i+(srcOff-off)/memBlock], f.n.blocks[i]
		if b == old || !replaces(b, old) {
			continue
		}
		f.remember(i)
		if old != nil {
			f.m.drop(old)
			delete(f.n.blocks, i)
		}
		if b != nil {
			f.m.shared[b]++
			f.n.blocks[i] = b
		}
	}
	f.n.writtenEnd = max(f.n.writtenEnd, end)
	if end > f.n.size {
		f.resize(end)
	}
	return nil
}

func (f *memFile) Stat() (vfs.Info, error) {
	if err := f.enter("stat"); err != nil {
		return vfs.Info{}, err
	}
	defer f.m.mu.Unlock()
	return f.n.info(), nil
}

func (f *memFile) Close() error {
	if err := f.enter("close"); err != nil {
		return nil //nolint:nilerr // the handle died with its process
	}
	defer f.m.mu.Unlock()
	f.n.opens--
	f.m.release(f.n)
	f.n = nil
	return nil
}
