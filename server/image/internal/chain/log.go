package chain

import (
	"errors"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// The zeros that a log writes ahead of small batches are half of its size, within these limits.
const (
	minAhead = 64 << 10
	maxAhead = 1 << 20
)

// log is a layer's file of blocks. Changes need the chain's turn.
type log struct {
	dir  *directory
	name string

	// file stays open from a write until after its sync, or the kernel could forget an error.
	file     *handle
	unsynced bool
	end      int64 // of the used part
	written  int64 // the end of the zeros that follow it
	small    int   // batches in a row
}

func (g *log) writeAt(p []byte, off int64) (err error) {
	if g.file == nil {
		if g.file, err = g.dir.open(g.name, g.dir.LogFlags|vfs.Create); err != nil {
			return g.dir.Device.WriteFailed(err)
		}
	}
	g.unsynced = true
	if _, err := g.file.WriteAt(p, off); err != nil {
		return g.dir.Device.WriteFailed(err)
	}
	g.written = max(g.written, off+int64(len(p)))
	return nil
}

// append writes aligned memory to the end, and returns its offset.
func (g *log) append(p []byte) (off int64, err error) {
	if len(p) > 0 {
		err = g.writeAt(p, g.end)
	}
	if off = g.end; err == nil {
		g.end += int64(len(p))
	}
	return off, err
}

// store appends the content of the Stored records in a list, and sets their slots.
func (g *log) store(list []entry, content []byte) error {
	slot, err := g.append(content)
	setSlots(list, slot)
	return err
}

func setSlots(list []entry, slot int64) {
	for n := range list {
		if list[n].Kind == Stored {
			list[n].slot, slot = slot, slot+BlockSize
		}
	}
}

// writeAll writes parts of an open log in parallel.
func (g *log) writeAll(parts []Blocks) error {
	g.unsynced = true
	writes, _ := inParallel(g.file.File, vfs.File.PostWrite, parts)
	for n, part := range parts {
		if writes[n].succeeded {
			g.written = max(g.written, part.Range().End)
		} else if err := g.writeAt(part.Data, part.Off); err != nil {
			return err
		}
	}
	return nil
}

// writeAhead prepares for further small batches, if several in a row have used up the zeros.
func (g *log) writeAhead(batch int) error {
	if g.small++; batch > smallBatch {
		g.small = 0
	}
	if g.small < smallInARow || g.end < g.written || g.dir.Device.Available() < maxAhead {
		return nil
	}
	if err := g.writeZeros(g.end); !errors.Is(err, block.ErrNoSpace) {
		return err
	}
	return nil
}

// writeZeros writes the zeros that follow a log of some size.
func (g *log) writeZeros(size int64) error {
	return g.writeAt(zeros()[:min(maxAhead, max(minAhead, size/2/BlockSize*BlockSize))], size)
}

func (g *log) sync() error {
	if !g.unsynced {
		return nil
	}
	err := g.dir.Device.Sync(g.file.Datasync)
	g.unsynced = err != nil
	return err
}

// finish frees the space beyond the end of a synced log, and closes it.
func (g *log) finish() {
	if g.file != nil {
		g.trim()
	}
	g.close()
}

// trim frees the space beyond the end. A failure costs only that space.
func (g *log) trim() {
	_ = g.use(func(f vfs.File) error { return f.Truncate(g.end) })
	g.written = g.end
}

// use calls do with the file of an existing log.
func (g *log) use(do func(vfs.File) error) error {
	f, err := g.dir.open(g.name, g.dir.LogFlags)
	if err != nil {
		return err
	}
	defer f.release()
	return do(f.File)
}

func (g *log) close() {
	if g.file != nil {
		g.file.release()
		g.file = nil
	}
}

// read reads and verifies Stored records. place returns the memory for consecutive ones.
func (g *log) read(list entries, place func(Range) Blocks) error {
	var parts []Blocks
	for rest := list; len(rest) > 0; {
		n := 1
		for n < len(rest) && rest[n].Off == rest[n-1].End && rest[n].slot == rest[n-1].slot+BlockSize {
			n++
		}
		part := place(Range{Off: rest[0].Off, End: rest[n-1].End})
		part.Off = rest[0].slot
		parts, rest = append(parts, part), rest[n:]
	}
	if err := g.readParts(parts); err != nil {
		return err
	}
	for _, part := range parts {
		for n, found := range part.Found {
			part.Found[n], list = list[0].judge(found), list[1:]
		}
	}
	return nil
}

func (g *log) readParts(parts []Blocks) error {
	if len(parts) == 0 {
		return nil
	}
	f, err := g.dir.open(g.name, g.dir.LogFlags)
	if err != nil {
		for _, part := range parts {
			part.Clear(block.Unreadable)
		}
		return g.dir.unlessDamage(err)
	}
	defer f.release()
	return ReadFile(g.dir.Device, f.File, parts)
}

// judge describes the block of a Stored record, given what ReadFile has found.
func (e entry) judge(read block.Inspected) block.Inspected {
	found := e.Found()
	if read.Condition != block.Unreadable && read.Sum == e.sum {
		return found
	}
	if e.condition.Readable() {
		found.Expected, found.Expects = e.sum, true
	}
	found.Condition, found.Sum = max(block.Corrupt, e.condition, read.Condition), read.Sum
	return found
}

// packed returns a function that places blocks one after the other in a buffer.
func packed(buffer Blocks) func(Range) Blocks {
	at := buffer.Off
	return func(r Range) Blocks {
		part := buffer.Part(Range{Off: at, End: at + r.Len()})
		part.Off, at = r.Off, at+r.Len()
		return part
	}
}

const (
	minJournal   = 8  // pages
	firstJournal = 64 // of a log that a write starts, on a disk with room
	maxJournal   = 512
	longLog      = 64 << 20 // the size from which a log is worth the largest journal
	pairSize     = 2 * pageSize
)

var journalBuffers = newPool(maxJournal * pageSize)

// journal is the part of a log that holds the records of the latest saves. The zero value is none.
type journal struct {
	number Number
	off    int64
	pages  int
	used   int
	closed bool // it may have a torn batch, so it takes no other
}

func (j *journal) area() Range { return Range{Off: j.off, End: j.off + int64(j.pages+1)*pairSize} }

func (j *journal) fits(pages int) bool { return !j.closed && j.used+pages <= j.pages }

// offset returns the place of a page in the first or the second half.
func (j *journal) offset(half, position int) int64 {
	return j.off + int64(half*(j.pages+1)+position)*pageSize
}

// successor returns an empty journal of at least some pages. It is larger if j was mostly used.
func (j *journal) successor(g *log, pages int) (next journal, err error) {
	next = journal{number: g.dir.newNumber(), off: j.off, pages: max(minJournal, pages, j.pages)}
	if j.closed { // perhaps by a full disk
		next.pages = max(minJournal, pages)
	} else if 2*j.used > j.pages && (j.pages < maxJournal/4 || g.end >= longLog) {
		next.pages = min(maxJournal, 4*next.pages)
	}
	if j.pages >= pages && !j.closed && (next.pages == j.pages || g.dir.Device.Room(next.area().Len()) != nil) {
		next.pages = j.pages
		return next, nil
	}
	p := vfs.AlignedBuffer(int(next.area().Len()))
	for position := range next.pages + 1 {
		page{position: position}.encode(p[position*pageSize:])
	}
	copy(p[len(p)/2:], p)
	next.off, err = g.append(p)
	return next, err
}

// write appends a batch that fits, together with other parts of the log, without a sync.
func (j *journal) write(g *log, list entries, parts ...Blocks) error {
	buffer, first := journalBuffers.Get().(*Blocks), j.used
	defer journalBuffers.Put(buffer)
	for part := range slices.Chunk(list, entriesPerPage) {
		page{file: j.number, position: j.used, batch: first, entries: part}.encode(buffer.Data[(j.used-first)*pageSize:])
		j.used++
	}
	p := buffer.Data[:(j.used-first)*pageSize]
	err := g.writeAll(append(parts, Blocks{Off: j.offset(0, first), Data: p}, Blocks{Off: j.offset(1, first), Data: p}))
	j.closed = err != nil
	return err
}

// read returns the used pages. complete is false if damage has destroyed a committed batch.
func (j *journal) read(g *log) (used []page, complete bool, err error) {
	p := vfs.AlignedBuffer(pageSize)
	for position := range j.pages + 1 {
		complete = false
		for half := range 2 {
			if _, err := g.dir.readPage(g.name, g.dir.LogFlags, p, j.offset(half, position)); err != nil {
				return nil, false, err
			}
			found, ok := decodePage(p, position)
			if complete = complete || ok; ok && found.file == j.number {
				used = append(used, found)
				break
			}
		}
	}
	for n, found := range used { // all pages before a batch were durable when it began
		complete = complete && found.batch <= n && (found.batch == 0 || used[found.batch-1].position == found.batch-1)
	}
	return used, complete, nil
}
