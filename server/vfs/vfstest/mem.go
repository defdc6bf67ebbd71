// Package vfstest provides file systems for tests. Mem is an in-memory file system that simulates
// power cuts, Inject makes selected operations fail, and Queue schedules asynchronous ones.
package vfstest

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// Mem is an in-memory file system that also tracks the states that a power cut could leave: block
// contents, sizes and directory changes since their last sync. Crash simulates a power cut, and
// Kill only the death of all processes.
type Mem struct {
	mu       sync.Mutex
	root     *memNode
	inodes   uint64
	mount    uint64
	life     int   // incremented by Kill, which invalidates older handles
	capacity int64 // bytes
	used     int64 // bytes in allocated blocks
	// For each shared block, the number of files that use it, minus one.
	shared map[*[memBlock]byte]int
	// Changes to directories that no sync has made durable, oldest first.
	changes []*change
	memory  map[string]*memShared // by name
}

// MemCapacity is the default capacity of a Mem, in bytes; see SetCapacity.
const MemCapacity = 1 << 40

const memBlock = 4096

// memNode is a file or a directory. Blocks are immutable: a write replaces
// the pointer, so that histories and crash clones share them.
type memNode struct {
	inode uint64
	links int
	opens int

	// A directory.
	entries map[string]*memNode // nil for a file
	durable map[string]*memNode // the synced entries
	lock    *memDir

	// A file. A missing block is a hole.
	size   int64
	blocks map[int64]*[memBlock]byte
	// older holds the previous versions of blocks changed since the last sync, starting with the
	// durable one. After a power cut, each sector may come from any of them or the current one.
	older map[int64][]*[memBlock]byte
	// sizes are the earlier sizes since the last Sync, the first durable.
	sizes      []int64
	writtenEnd int64 // how far WriteAt reached since the last Sync
}

// change is one directory operation: the names it touched and their new targets. It survives a
// power cut as a whole or not at all.
type change struct{ edits []edit }

type edit struct {
	dir  *memNode
	name string
	to   *memNode // nil: the name was removed
}

// NewMem returns an empty file system.
func NewMem() *Mem {
	m := &Mem{capacity: MemCapacity, mount: 1, shared: map[*[memBlock]byte]int{}}
	m.root = m.newNode(true)
	m.root.links = 1
	return m
}

func (m *Mem) newNode(dir bool) *memNode {
	m.inodes++
	n := &memNode{inode: m.inodes}
	if dir {
		n.entries, n.durable = map[string]*memNode{}, map[string]*memNode{}
	} else {
		n.blocks, n.older = map[int64]*[memBlock]byte{}, map[int64][]*[memBlock]byte{}
	}
	return n
}

// SetCapacity sets the file system's size, in bytes. A size below the used space makes it full.
func (m *Mem) SetCapacity(n int64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.capacity = n
}

// Remount gives the file system another mount identity, as if it had been
// unmounted (nothing lost) and mounted again.
func (m *Mem) Remount() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.mount++
}

// MkdirAll makes a directory and its parents, durably.
func (m *Mem) MkdirAll(path string) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	at := m.root
	for _, name := range components(path) {
		next := at.entries[name]
		if next == nil {
			next = m.newNode(true)
			next.links = 1
			at.entries[name] = next
		}
		at.durable[name] = next
		if at = next; at.entries == nil {
			return memErr("mkdir", path, block.ErrNotFound)
		}
	}
	return nil
}

func components(path string) []string {
	return slices.DeleteFunc(strings.Split(path, "/"), func(s string) bool { return s == "" || s == "." })
}

// OpenDir implements FS.
func (m *Mem) OpenDir(path string) (vfs.Dir, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	at := m.root
	for _, name := range components(path) {
		if at = at.entries[name]; at == nil || at.entries == nil {
			return nil, memErr("open directory", path, block.ErrNotFound)
		}
	}
	return m.openDir(at, path), nil
}

func (m *Mem) openDir(n *memNode, name string) *memDir {
	n.opens++
	return &memDir{m: m, n: n, name: name, life: m.life}
}

func memErr(op, name string, kind error) error { return &vfs.OpError{Op: op, Name: name, Kind: kind} }

var errDead = errors.New("the process that opened it is gone")

type memDir struct {
	m      *Mem
	n      *memNode
	name   string
	life   int
	closed bool
}

// enter locks the file system for one operation on a live handle.
func (d *memDir) enter(op, name string) error {
	d.m.mu.Lock()
	if d.closed || d.life != d.m.life {
		d.m.mu.Unlock()
		return &vfs.OpError{Op: op, Name: name, Kind: block.ErrIO, Cause: errDead}
	}
	if name != d.name {
		if err := vfs.CheckName(op, name); err != nil {
			d.m.mu.Unlock()
			return err
		}
	}
	return nil
}

func (d *memDir) record(edits ...edit) {
	for _, e := range edits {
		if e.to == nil {
			delete(e.dir.entries, e.name)
		} else {
			e.dir.entries[e.name] = e.to
		}
	}
	d.m.changes = append(d.m.changes, &change{edits})
}

func (d *memDir) Open(name string, flag vfs.Flag) (vfs.File, error) {
	if err := d.enter("open", name); err != nil {
		return nil, err
	}
	defer d.m.mu.Unlock()
	n := d.n.entries[name]
	switch {
	case n == nil && flag&vfs.Create == 0:
		return nil, memErr("open", name, block.ErrNotFound)
	case n == nil:
		n = d.m.newNode(false)
		n.links = 1
		d.record(edit{d.n, name, n})
	case flag&vfs.Exclusive != 0:
		return nil, memErr("open", name, block.ErrExists)
	case n.entries != nil:
		return nil, memErr("open", name, block.ErrInvalid)
	}
	n.opens++
	f := &memFile{m: d.m, n: n, name: name, life: d.life, flag: flag}
	f.posts = newPoster(f, name, flag, nil, nil)
	return f, nil
}

func (d *memDir) OpenDir(name string) (vfs.Dir, error) {
	if err := d.enter("open directory", name); err != nil {
		return nil, err
	}
	defer d.m.mu.Unlock()
	n := d.n.entries[name]
	if n == nil || n.entries == nil {
		return nil, memErr("open directory", name, block.ErrNotFound)
	}
	return d.m.openDir(n, name), nil
}

func (d *memDir) Mkdir(name string) error {
	if err := d.enter("mkdir", name); err != nil {
		return err
	}
	defer d.m.mu.Unlock()
	if d.n.entries[name] != nil {
		return memErr("mkdir", name, block.ErrExists)
	}
	n := d.m.newNode(true)
	n.links = 1
	d.record(edit{d.n, name, n})
	return nil
}

func (d *memDir) Rename(name string, to vfs.Dir, newName string) error {
	target, ok := to.(*memDir)
	if !ok || target.m != d.m {
		return memErr("rename", name, block.ErrInvalid)
	}
	if err := vfs.CheckName("rename", newName); err != nil {
		return err
	}
	if err := d.enter("rename", name); err != nil {
		return err
	}
	defer d.m.mu.Unlock()
	n, old := d.n.entries[name], target.n.entries[newName]
	if n == nil {
		return memErr("rename", name, block.ErrNotFound)
	}
	if old == n {
		return nil
	}
	if old != nil {
		if (old.entries == nil) != (n.entries == nil) || len(old.entries) > 0 {
			return memErr("rename", name, block.ErrExists)
		}
		d.m.unlinked(old)
	}
	d.record(edit{d.n, name, nil}, edit{target.n, newName, n})
	return nil
}

func (d *memDir) Unlink(name string) error { return d.remove("unlink", name, false) }
func (d *memDir) Rmdir(name string) error  { return d.remove("rmdir", name, true) }

func (d *memDir) remove(op, name string, dir bool) error {
	if err := d.enter(op, name); err != nil {
		return err
	}
	defer d.m.mu.Unlock()
	n := d.n.entries[name]
	switch {
	case n == nil:
		return memErr(op, name, block.ErrNotFound)
	case dir != (n.entries != nil):
		return memErr(op, name, block.ErrInvalid)
	case len(n.entries) > 0:
		return memErr(op, name, block.ErrExists)
	}
	d.record(edit{d.n, name, nil})
	d.m.unlinked(n)
	return nil
}

func (m *Mem) unlinked(n *memNode) {
	n.links--
	m.release(n)
}

// release frees the space of a file with no links or handles. It keeps the blocks, because a power
// cut may undo the unlink.
func (m *Mem) release(n *memNode) {
	if n.links == 0 && n.opens == 0 {
		for _, b := range n.blocks {
			m.drop(b)
		}
	}
}

// drop ends one file's use of a block.
func (m *Mem) drop(b *[memBlock]byte) {
	switch m.shared[b] {
	case 0:
		m.used -= memBlock
	case 1:
		delete(m.shared, b)
	default:
		m.shared[b]--
	}
}

// count recomputes the allocated space and the shared blocks.
func (m *Mem) count() {
	files := map[*[memBlock]byte]int{}
	m.walk(m.root, func(n *memNode) {
		for _, b := range n.blocks {
			files[b]++
		}
	})
	m.used, m.shared = int64(len(files))*memBlock, map[*[memBlock]byte]int{}
	for b, n := range files {
		if n > 1 {
			m.shared[b] = n - 1
		}
	}
}

func (d *memDir) ReadDir() ([]vfs.Entry, error) {
	if err := d.enter("read directory", d.name); err != nil {
		return nil, err
	}
	defer d.m.mu.Unlock()
	var list []vfs.Entry
	for _, name := range slices.Sorted(maps.Keys(d.n.entries)) {
		list = append(list, vfs.Entry{Name: name, Dir: d.n.entries[name].entries != nil})
	}
	return list, nil
}

func (d *memDir) Stat(name string) (vfs.Info, error) {
	if err := d.enter("stat", name); err != nil {
		return vfs.Info{}, err
	}
	defer d.m.mu.Unlock()
	n := d.n.entries[name]
	if n == nil {
		return vfs.Info{}, memErr("stat", name, block.ErrNotFound)
	}
	return n.info(), nil
}

func (n *memNode) info() vfs.Info {
	return vfs.Info{
		Size: n.size, Allocated: int64(len(n.blocks)) * memBlock, Inode: n.inode, Device: 1,
		Links: uint64(n.links), Dir: n.entries != nil,
	}
}

// Sync makes this directory's changes durable. Like a journal, which commits in order, it includes
// earlier changes to the other directories involved in its renames.
func (d *memDir) Sync() error {
	if err := d.enter("sync directory", d.name); err != nil {
		return err
	}
	defer d.m.mu.Unlock()
	needed := map[*memNode]bool{d.n: true}
	keep := make([]bool, len(d.m.changes))
	for i, c := range slices.Backward(d.m.changes) {
		touches := slices.ContainsFunc(c.edits, func(e edit) bool { return needed[e.dir] })
		for _, e := range c.edits {
			needed[e.dir] = needed[e.dir] || touches
		}
		keep[i] = !touches
	}
	var rest []*change
	for i, c := range d.m.changes {
		if keep[i] {
			rest = append(rest, c)
			continue
		}
		for _, e := range c.edits {
			e.apply(e.dir.durable)
		}
	}
	d.m.changes = rest
	return nil
}

func (e edit) apply(entries map[string]*memNode) {
	if e.to == nil {
		delete(entries, e.name)
	} else {
		entries[e.name] = e.to
	}
}

func (d *memDir) Lock() error {
	if err := d.enter("lock", d.name); err != nil {
		return err
	}
	defer d.m.mu.Unlock()
	if d.n.lock != nil && d.n.lock != d {
		return memErr("lock", d.name, block.ErrInUse)
	}
	d.n.lock = d
	return nil
}

func (d *memDir) Space() (vfs.Space, error) {
	if err := d.enter("statfs", d.name); err != nil {
		return vfs.Space{}, err
	}
	defer d.m.mu.Unlock()
	return vfs.Space{Capacity: d.m.capacity, Available: max(0, d.m.capacity-d.m.used)}, nil
}

func (d *memDir) Identity() (vfs.Identity, error) {
	if err := d.enter("stat", d.name); err != nil {
		return vfs.Identity{}, err
	}
	defer d.m.mu.Unlock()
	return vfs.Identity{Device: 1, Inode: d.n.inode, Mount: fmt.Sprintf("mem/%d", d.m.mount), Type: "mem"}, nil
}

func (d *memDir) Close() error {
	if err := d.enter("close", d.name); err != nil {
		return nil //nolint:nilerr // the handle died with its process
	}
	defer d.m.mu.Unlock()
	d.closed = true
	d.n.opens--
	if d.n.lock == d {
		d.n.lock = nil
	}
	return nil
}
