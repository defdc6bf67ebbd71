package vfstest

import (
	"errors"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// Op is an operation about to happen.
type Op struct {
	Kind   string // one of Kinds
	Name   string // the file or directory, one component (a path for FS.OpenDir)
	Offset int64
	Length int64
	Posted bool // an asynchronous read or write that is about to complete, or the sync in a durable one
}

// Kinds are the operations a Hook sees.
var Kinds = []string{
	"opendir", "open", "mkdir", "rename", "unlink", "rmdir", "readdir", "stat", "syncdir", "lock", "space", "identity",
	"read", "write", "tryread", "datasync", "sync", "punch", "zero", "truncate", "seek", "map", "clone", "statfile", "evict",
	"unshare", "hint", "deduplicate", "allocate",
}

// Hook is called before each operation, on the same goroutine. If it returns an error, the
// operation fails with it and has no effect, except that a *Short causes a partial write. A posted
// operation fails with ErrWouldBlock instead, and the hook is called again for the retry.
type Hook func(Op) error

// Short makes a write stop after N bytes with Err.
type Short struct {
	N   int
	Err error
}

func (s *Short) Error() string { return s.Err.Error() }
func (s *Short) Unwrap() error { return s.Err }

// shortOf returns the number of bytes that a write transfers before it fails with err.
func shortOf(err error) int {
	if short, ok := errors.AsType[*Short](err); ok {
		return short.N
	}
	return 0
}

// Inject calls hook before every operation on fs except Close. Posted reads and writes complete
// within Submit; use a Queue to keep them in flight.
func Inject(fs vfs.FS, hook Hook) vfs.FS { return &hookFS{fs, hook, nil} }

type hookFS struct {
	fs    vfs.FS
	hook  Hook
	queue *Queue // may be nil
}

func (h *hookFS) OpenDir(path string) (vfs.Dir, error) {
	if err := h.hook(Op{Kind: "opendir", Name: path}); err != nil {
		return nil, err
	}
	d, err := h.fs.OpenDir(path)
	if err != nil {
		return nil, err
	}
	return &hookDir{d, path, h.hook, h.queue}, nil
}

type hookDir struct {
	vfs.Dir
	name  string
	hook  Hook
	queue *Queue
}

func (d *hookDir) Open(name string, flag vfs.Flag) (vfs.File, error) {
	if err := d.hook(Op{Kind: "open", Name: name}); err != nil {
		return nil, err
	}
	f, err := d.Dir.Open(name, flag)
	if err != nil {
		return nil, err
	}
	return &hookFile{f, name, d.hook, newPoster(f, name, flag, d.hook, d.queue)}, nil
}

func (d *hookDir) OpenDir(name string) (vfs.Dir, error) {
	if err := d.hook(Op{Kind: "opendir", Name: name}); err != nil {
		return nil, err
	}
	sub, err := d.Dir.OpenDir(name)
	if err != nil {
		return nil, err
	}
	return &hookDir{sub, name, d.hook, d.queue}, nil
}

func (d *hookDir) Rename(name string, to vfs.Dir, newName string) error {
	if err := d.hook(Op{Kind: "rename", Name: name}); err != nil {
		return err
	}
	if t, ok := to.(*hookDir); ok {
		to = t.Dir
	}
	return d.Dir.Rename(name, to, newName)
}

func (d *hookDir) Mkdir(name string) error  { return d.do("mkdir", name, d.Dir.Mkdir) }
func (d *hookDir) Unlink(name string) error { return d.do("unlink", name, d.Dir.Unlink) }
func (d *hookDir) Rmdir(name string) error  { return d.do("rmdir", name, d.Dir.Rmdir) }

func (d *hookDir) do(kind, name string, op func(string) error) error {
	if err := d.hook(Op{Kind: kind, Name: name}); err != nil {
		return err
	}
	return op(name)
}

func (d *hookDir) Sync() error { return hooked0(d.hook, Op{Kind: "syncdir", Name: d.name}, d.Dir.Sync) }
func (d *hookDir) Lock() error { return hooked0(d.hook, Op{Kind: "lock", Name: d.name}, d.Dir.Lock) }

func (d *hookDir) ReadDir() ([]vfs.Entry, error) {
	return hooked(d.hook, Op{Kind: "readdir", Name: d.name}, d.Dir.ReadDir)
}

func (d *hookDir) Stat(name string) (vfs.Info, error) {
	return hooked(d.hook, Op{Kind: "stat", Name: name}, func() (vfs.Info, error) { return d.Dir.Stat(name) })
}

func (d *hookDir) Space() (vfs.Space, error) {
	return hooked(d.hook, Op{Kind: "space", Name: d.name}, d.Dir.Space)
}

func (d *hookDir) Identity() (vfs.Identity, error) {
	return hooked(d.hook, Op{Kind: "identity", Name: d.name}, d.Dir.Identity)
}

func hooked0(hook Hook, op Op, do func() error) error {
	if err := hook(op); err != nil {
		return err
	}
	return do()
}

func hooked[T any](hook Hook, op Op, do func() (T, error)) (T, error) {
	if err := hook(op); err != nil {
		var zero T
		return zero, err
	}
	return do()
}

type hookFile struct {
	vfs.File
	name  string
	hook  Hook
	posts *poster
}

func (f *hookFile) at(kind string, off, length int64) error {
	return f.hook(Op{Kind: kind, Name: f.name, Offset: off, Length: length})
}

func (f *hookFile) ReadAt(p []byte, off int64) (int, error) {
	if err := f.at("read", off, int64(len(p))); err != nil {
		return 0, err
	}
	return f.File.ReadAt(p, off)
}

func (f *hookFile) TryReadAt(p []byte, off int64) (int, error) {
	if err := f.at("tryread", off, int64(len(p))); err != nil {
		return 0, err
	}
	return f.File.TryReadAt(p, off)
}

func (f *hookFile) PostRead(p []byte, off int64, c block.Completion) bool {
	return f.posts.read(p, off, c)
}

func (f *hookFile) PostWrite(p []byte, off int64, c block.Completion) bool {
	return f.posts.write(p, off, c, false)
}

func (f *hookFile) PostDurable(p []byte, off int64, c block.Completion) bool {
	return f.posts.write(p, off, c, true)
}

func (f *hookFile) Submit(wait bool) { f.posts.submit(wait) }

func (f *hookFile) WriteAt(p []byte, off int64) (int, error) {
	err := f.at("write", off, int64(len(p)))
	if err == nil {
		return f.File.WriteAt(p, off)
	}
	if short := shortOf(err); short > 0 {
		n, e := f.File.WriteAt(p[:min(short, len(p))], off)
		if e != nil {
			return n, e
		}
		return n, err
	}
	return 0, err
}

func (f *hookFile) Datasync() error {
	return hooked0(f.hook, Op{Kind: "datasync", Name: f.name}, f.File.Datasync)
}

func (f *hookFile) Sync() error { return hooked0(f.hook, Op{Kind: "sync", Name: f.name}, f.File.Sync) }

func (f *hookFile) PunchHole(off, length int64) error {
	if err := f.at("punch", off, length); err != nil {
		return err
	}
	return f.File.PunchHole(off, length)
}

func (f *hookFile) ZeroRange(off, length int64) error {
	if err := f.at("zero", off, length); err != nil {
		return err
	}
	return f.File.ZeroRange(off, length)
}

func (f *hookFile) Truncate(size int64) error {
	if err := f.at("truncate", size, 0); err != nil {
		return err
	}
	return f.File.Truncate(size)
}

func (f *hookFile) SeekData(off int64) (int64, error) {
	if err := f.at("seek", off, 0); err != nil {
		return 0, err
	}
	return f.File.SeekData(off)
}

func (f *hookFile) SeekHole(off int64) (int64, error) {
	if err := f.at("seek", off, 0); err != nil {
		return 0, err
	}
	return f.File.SeekHole(off)
}

func (f *hookFile) Mapped(off, length int64) (bool, error) {
	if err := f.at("map", off, length); err != nil {
		return false, err
	}
	return f.File.Mapped(off, length)
}

func (f *hookFile) Evict() error {
	return hooked0(f.hook, Op{Kind: "evict", Name: f.name}, f.File.Evict)
}

func (f *hookFile) Stat() (vfs.Info, error) {
	return hooked(f.hook, Op{Kind: "statfile", Name: f.name}, f.File.Stat)
}

// injected returns a rule's error: the sentinel, with the operation and file name.
func injected(op Op, kind error) error {
	if errors.Is(kind, vfs.ErrWouldBlock) || errors.Is(kind, block.ErrUnsupported) && op.Kind == "tryread" {
		return kind
	}
	return &vfs.OpError{Op: op.Kind, Name: op.Name, Kind: kind, Cause: errInjected}
}

var errInjected = errors.New("injected fault")
