package vfs

import "sync"

// inodeLocks keeps a file out of the pools while a system call locks its inode. Any number of such
// calls hold both locks for reading. A pool only tries its lock, for writing.
type inodeLocks struct {
	reads, writes sync.RWMutex

	table   *inodeTable
	number  uint64
	handles int // guarded by the table's mu
}

// inodeTable gives all handles of a file the same locks.
type inodeTable struct {
	mu   sync.Mutex
	open map[uint64]*inodeLocks
}

func (t *inodeTable) acquire(number uint64) *inodeLocks {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.open == nil {
		t.open = map[uint64]*inodeLocks{}
	}
	l := t.open[number]
	if l == nil {
		l = &inodeLocks{table: t, number: number}
		t.open[number] = l
	}
	l.handles++
	return l
}

func (l *inodeLocks) release() {
	l.table.mu.Lock()
	defer l.table.mu.Unlock()
	if l.handles--; l.handles == 0 {
		delete(l.table.open, l.number)
	}
}

// exclusively makes a system call that locks the file's inode, and so would block io_submit.
func (f *osFile) exclusively(call func() error) error {
	f.inode.reads.RLock()
	defer f.inode.reads.RUnlock()
	f.inode.writes.RLock()
	defer f.inode.writes.RUnlock()
	return retry(call)
}

// exclusivelyWith is exclusively for a call that locks two files.
func (f *osFile) exclusivelyWith(other *osFile, call func() error) error {
	return f.exclusively(func() error { return other.exclusively(call) })
}
