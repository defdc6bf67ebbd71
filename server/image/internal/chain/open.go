package chain

import (
	"slices"
	"strconv"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/vfs"
)

// Open reads a stored chain, and changes no file. Recover must precede any call that takes a Base.
// ErrCorrupt: it has no valid manifest. ErrFormat: it is of a newer format.
func Open(cfg Config) (*Chain, error) {
	c := New(cfg)
	if err := c.dir.in(c.open); err != nil {
		c.Close()
		return nil, err
	}
	return c, nil
}

func (c *Chain) open(dir vfs.Dir) error {
	if err := c.dir.Device.Sync(dir.Sync); err != nil { // a killed process may have renamed files
		return err
	}
	m, equal, err := c.dir.readManifest(dir)
	if err != nil {
		return err
	}
	c.version = m.Version
	c.steps.Store(m.Progress)
	c.baseRevision.Store(m.BaseRevision)
	c.dir.last.Store(uint32(m.Last))
	c.usesBase.Store(m.UsesBase)
	for _, stored := range m.layers {
		l := c.restoreLayer(stored)
		c.layers = append(c.layers, member{l, stored.Deleted})
		if l.journal.number == 0 {
			continue
		}
		if err := c.replay(l); err != nil {
			return err
		}
	}
	if err = c.findLeftovers(dir); !equal || len(c.dropped.files) > 0 {
		c.changes.Add(1)
	}
	return err
}

func (c *Chain) restoreLayer(m layerManifest) *Layer {
	l := c.newLayer(m.Number, block.VolumeID{UUID: m.Volume}, nil)
	l.Broken, l.log.end, l.nextRevision = m.Broken, m.LogEnd, m.Revision
	l.revision.Store(m.Revision)
	l.journal = journal{number: m.Journal, off: m.JournalOff, pages: int(m.JournalPages), closed: true}
	x := new(index)
	for _, s := range m.segments {
		x.segments = append(x.segments, &segment{dir: c.dir, number: s.Number, pages: int(s.Pages)})
	}
	l.index.Store(x)
	return l
}

// findLeftovers drops the files that the chain has created and that its manifest does not list.
func (c *Chain) findLeftovers(dir vfs.Dir) error {
	used := map[string]bool{}
	for _, m := range c.layers {
		for _, name := range m.files() {
			used[name] = true
		}
	}
	files, err := dir.ReadDir()
	for _, f := range files {
		digits, suffix, _ := strings.Cut(f.Name, ".")
		if n, err := strconv.ParseUint(digits, 10, 31); err == nil && !used[f.Name] && slices.Contains([]string{"a", "b", "log"}, suffix) {
			c.dropped.files = append(c.dropped.files, f.Name)
			c.dir.last.Store(max(c.dir.last.Load(), uint32(n)))
		}
	}
	return err
}

func (l *Layer) files() []string { return append(filesOf(l.index.Load().segments), l.log.name) }

// replay reads the journal of the layer that was restored last.
func (c *Chain) replay(l *Layer) error {
	c.changes.Add(1)
	if err := l.log.harden(); err != nil {
		return err
	}
	used, complete, err := l.journal.read(&l.log)
	if err != nil {
		return err
	}
	c.steps.Add(batchesIn(used, complete))
	if !complete {
		c.dir.Log.Error("the journal of a snapshot is damaged: it and the older snapshots are lost on this disk", "volume_id", l.Volume.String())
		for _, m := range c.layers {
			m.Broken = true
		}
	}
	for _, g := range used {
		for _, e := range g.entries {
			l.log.end = max(l.log.end, e.slot+BlockSize)
		}
		if g.batch == used[len(used)-1].batch {
			if g.entries, err = l.withoutTorn(g.entries); err != nil {
				return err
			}
		}
		l.put(g.entries)
	}
	return nil
}

// harden makes sure that reads return only what is durable, after a killed process or a failed sync.
func (g *log) harden() (err error) {
	if g.file, err = g.dir.open(g.name, g.dir.LogFlags); err != nil {
		return g.dir.unlessDamage(err)
	}
	if err := g.dir.Device.Sync(g.file.Datasync); err != nil {
		return err
	}
	return g.file.Evict()
}

// withoutTorn moves the records of one page whose blocks are bad to l.torn.
func (l *Layer) withoutTorn(list entries) (entries, error) {
	stored := slices.DeleteFunc(slices.Clone(list), func(e entry) bool { return e.Kind != Stored })
	buffer, free := NewBlocks(Range{Off: 0, End: block.MaxFill})
	defer free()
	if err := l.log.read(stored, packed(buffer)); err != nil {
		return nil, err
	}
	var torn entries
	for n, e := range stored {
		if buffer.Found[n] != e.Found() {
			torn.add(e)
			l.chain.hasTorn.Store(true)
		}
	}
	l.torn, l.chain.tornAtOpen = torn.over(l.torn), l.chain.tornAtOpen.Union(torn.ranges())
	return list.within(list.ranges().Without(torn.ranges())...), nil
}

// Recover decides about the bad blocks of the last batch before a crash. If the base still has such
// a block, the batch was torn. Otherwise it was committed, and the block is damaged.
func (c *Chain) Recover(base Base) error {
	if !c.hasTorn.Load() {
		return nil
	}
	defer c.takeTurn()()
	b, free := NewBlocks(blockAt(0))
	defer free()
	for _, m := range c.current() {
		for ; len(m.torn) > 0; m.torn = m.torn[1:] {
			e := m.torn[0]
			b.Off = e.Off
			if err := base.Read([]Blocks{b}); err != nil {
				return err
			}
			if b.Found[0].Sum != e.sum || b.Found[0].Condition > max(e.condition, block.Uncovered) {
				m.put(entries{e})
			}
		}
	}
	c.hasTorn.Store(false)
	return nil
}
