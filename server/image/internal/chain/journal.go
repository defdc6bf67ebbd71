package chain

import (
	"slices"

	"github.com/gabion-storage/gabion/server/vfs"
)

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
