package replica

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image"
)

// InSyncImage names an image that the metadata lists as in sync.
type InSyncImage struct {
	Volume   block.VolumeID
	Admitted block.Generation
	Stamp    block.Stamp
}

// Diff marks the blocks of m in which a snapshot's image may differ from that of base on the same
// disk; the zero base stands for zeros. The result holds only if both replicas were in sync
// throughout the call, which the caller must verify afterwards; see CHANGES.md.
func (s *Store) Diff(ctx context.Context, disk block.DiskID, base, snapshot InSyncImage, m *block.ChangeMap) error {
	img, err := s.inSyncImage(disk, snapshot)
	if err != nil {
		return err
	}
	var old *image.Image
	if !base.Volume.IsZero() {
		if old, err = s.inSyncImage(disk, base); err != nil {
			return err
		}
	}
	return img.Diff(ctx, old, m)
}

// MarkChanged is Diff for a snapshot and a baseline; see image.Image.MarkChanged.
func (s *Store) MarkChanged(disk block.DiskID, since block.Baseline, snapshot InSyncImage, m *block.ChangeMap) error {
	img, err := s.inSyncImage(disk, snapshot)
	if err != nil {
		return err
	}
	return img.MarkChanged(since, m)
}

// MarkBehind marks the blocks of m in which an image may differ from its volume's other replicas.
func (s *Store) MarkBehind(disk block.DiskID, of InSyncImage, m *block.ChangeMap) error {
	img, err := s.inSyncImage(disk, of)
	if err == nil {
		img.MarkBehind(m)
	}
	return err
}

func (s *Store) inSyncImage(disk block.DiskID, want InSyncImage) (*image.Image, error) {
	d, err := s.onlineDisk(disk)
	if err != nil {
		return nil, err
	}
	img, err := d.Image(want.Volume)
	if err == nil && img.Content() < want.Admitted {
		return nil, fmt.Errorf("%w: disk %s has volume %s as of generation %d, but was admitted in generation %d",
			block.ErrStale, disk, want.Volume, img.Content(), want.Admitted)
	}
	if err == nil && img.Stamp() < want.Stamp {
		return nil, fmt.Errorf("%w: disk %s was rolled back: it has volume %s with stamp %d, but once stored stamp %d",
			block.ErrStale, disk, want.Volume, img.Stamp(), want.Stamp)
	}
	return img, err
}

// Compare executes q, and adds its result to blocks. That holds only if the sibling was in sync
// throughout the call, which the caller must verify afterwards. An error may concern only the sibling.
func (rep *Replica) Compare(ctx context.Context, q block.Comparison, blocks []block.BlockSet) error {
	if err := q.Validate(len(blocks)); err != nil {
		return rep.wrap("compare", err)
	}
	return rep.use(q.Generation, func(img *image.Image) error {
		switch own, now := (key{rep.disk.ID(), rep.desc.ID}), rep.store.cfg.Clock.Now(); q.Kind {
		case block.LeaveNote:
			rep.store.notes.leave(own, q, blocks, now)
			return nil
		case block.AddNoted:
			return rep.store.notes.read(own, q, blocks, now)
		}
		m, err := changeMapOf(q, blocks)
		if err != nil {
			return err
		}
		if err := rep.compareImages(ctx, img, q, m); err != nil {
			return err
		}
		for r := range m.Ranges() {
			for at := r.Offset - q.Offset; at < r.Offset+r.Length-q.Offset; at += block.FillBlock {
				blocks[at/block.MaxFill].Add(at % block.MaxFill)
			}
		}
		return nil
	})
}

func changeMapOf(q block.Comparison, blocks []block.BlockSet) (*block.ChangeMap, error) {
	m, err := block.NewChangeMap(q.Offset, q.Length)
	if err != nil {
		return nil, err
	}
	for n, set := range blocks {
		for start, end := range set.Ranges() {
			m.Mark(q.Offset+int64(n)*block.MaxFill+start, end-start, block.Changed)
		}
	}
	return m, nil
}

func (rep *Replica) compareImages(ctx context.Context, img *image.Image, q block.Comparison, m *block.ChangeMap) error {
	if q.Kind == block.AddOwn {
		return img.MarkOwn(m)
	}
	sibling, err := rep.store.inSyncImage(rep.disk.ID(), InSyncImage{q.Sibling, q.Admitted, q.Stamp})
	if err != nil {
		return err
	}
	if q.Kind == block.AddDifferences {
		return img.Diff(ctx, sibling, m)
	}
	return rep.noteSpace(img.Adopt(sibling, m, q.Sequence))
}

const (
	noteLifetime = 24 * time.Hour
	// maxNotedSets limits the notes of a server to 128 MiB.
	maxNotedSets = 4 << 20
	// noteOverhead is the memory of a note without its blocks, in sets.
	noteOverhead = 8
)

// notebook keeps what moving snapshots have verified for their heirs; see "Notes" in
// server/primary/FAMILIES.md. The zero value is empty. It is safe for concurrent use.
type notebook struct {
	mu    sync.Mutex
	notes map[noteKey]note
	sets  int
}

type noteKey struct {
	heir           key
	offset, length int64
}

type note struct {
	author   block.VolumeID
	verified [3]block.DiskID
	blocks   []block.BlockSet // those that the heir must still check
	expires  time.Duration
	used     bool
}

// leave stores a note, in place of the one that its author has inherited. It relies on the same
// checks, so it ends at the same time.
func (b *notebook) leave(author key, q block.Comparison, blocks []block.BlockSet, now time.Duration) {
	b.mu.Lock()
	defer b.mu.Unlock()
	at := noteKey{key{author.disk, q.Sibling}, q.Offset, q.Length}
	b.remove(at)
	inherited, expires := noteKey{author, q.Offset, q.Length}, now+noteLifetime
	if n := b.notes[inherited]; n.used {
		expires = n.expires
	}
	b.remove(inherited)
	size := len(blocks) + noteOverhead
	if b.sets+size > maxNotedSets {
		b.removeOlderHalf()
	}
	if b.notes == nil {
		b.notes = map[noteKey]note{}
	}
	b.notes[at] = note{author: author.volume, verified: q.Verified, blocks: slices.Clone(blocks), expires: expires}
	b.sets += size
}

// read adds the blocks of a note.
func (b *notebook) read(heir key, q block.Comparison, blocks []block.BlockSet, now time.Duration) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	at := noteKey{heir, q.Offset, q.Length}
	n, ok := b.notes[at]
	if !ok || n.author != q.Sibling || n.verified != q.Verified || n.expires <= now {
		return fmt.Errorf("%w: snapshot %s has left no note for snapshot %s at offset %d", block.ErrNotFound, q.Sibling, heir.volume, q.Offset)
	}
	n.used = true
	b.notes[at] = n
	for i, set := range n.blocks {
		blocks[i] = blocks[i].Union(set)
	}
	return nil
}

// withdraw removes an author's notes about some extent groups.
func (b *notebook) withdraw(author key, g block.Geometry, groups []block.GroupIndex) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for at, n := range b.notes {
		if (key{at.heir.disk, n.author}) == author && slices.Contains(groups, g.ExtentGroup(at.offset)) {
			b.remove(at)
		}
	}
}

func (b *notebook) removeOlderHalf() {
	byAge := slices.SortedFunc(maps.Keys(b.notes), func(x, y noteKey) int { return cmp.Compare(b.notes[x].expires, b.notes[y].expires) })
	for _, at := range byAge[:len(byAge)/2] {
		b.remove(at)
	}
}

func (b *notebook) remove(at noteKey) {
	if n, ok := b.notes[at]; ok {
		b.sets -= len(n.blocks) + noteOverhead
		delete(b.notes, at)
	}
}
