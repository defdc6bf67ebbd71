package image

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
)

// The volumes of a family have two extent groups. In each, only a window across an extent boundary is
// ever written.
const (
	familyGroups = 2
	familySize   = familyGroups * block.ExtentsPerGroup * extent
	windowBlocks = 24
	windowSize   = windowBlocks * grain
)

func windowAt(group block.GroupIndex) int64 { return int64(group.First()+1)*extent - windowSize/2 }

// modelVolume is what a volume should hold, and which parts of it are on the disk.
type modelVolume struct {
	id      block.VolumeID
	source  *modelVolume // nil unless it is a snapshot
	content [familyGroups][windowSize]byte
	here    [familyGroups]bool
}

func (v *modelVolume) groups() (list []block.GroupIndex) {
	for group, here := range v.here {
		if here {
			list = append(list, block.GroupIndex(group))
		}
	}
	return list
}

// verify checks reads and block status.
func (v *modelVolume) verify(d *Disk) error {
	for _, group := range v.groups() {
		i, err := d.Image(v.id)
		if err != nil {
			return err
		}
		p := make([]byte, windowSize)
		if err := errors.Join(i.SetChecksums(true), i.ReadAt(p, windowAt(group))); err != nil {
			return err
		}
		for at := 0; at < windowSize; at += 512 {
			if !bytes.Equal(p[at:][:512], v.content[group][at:][:512]) {
				return fmt.Errorf("volume %s, group %d, block %d: got %x, want %x", v.id, group, at/grain, p[at:][:4], v.content[group][at:][:4])
			}
		}
		status, err := i.Status(nil, windowAt(group), windowSize, windowBlocks)
		for _, s := range status {
			if s.Hole && !allZero(p[:s.Length]) {
				return fmt.Errorf("volume %s, group %d: data is reported as a hole", v.id, group)
			}
			p = p[s.Length:]
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// familyModel applies random operations to a disk, as primaries and the collector would.
type familyModel struct {
	preallocates      bool // each use of a volume takes some steps of preallocation
	switchesChecksums bool // some uses of a volume turn its checksums off
	lends             bool // some trims find the disk full

	t          *testing.T
	random     *rand.Rand
	disk       *Disk
	driver     *driver
	volumes    []*modelVolume // oldest first
	busy       *modelVolume   // the volume whose content is undefined until the operation succeeds
	generation block.Generation
	created    byte
}

func (f *familyModel) add(v modelVolume) *modelVolume {
	f.created++
	v.id = block.VolumeID{UUID: block.UUID{f.created, 1}}
	f.busy, f.volumes = &v, append(f.volumes, &v)
	return &v
}

// use opens or creates a volume's image, and seals it.
func (f *familyModel) use(v *modelVolume, do func(*Image) error) (err error) {
	var i *Image
	if desc := (Description{ID: v.id, Size: familySize}); v.source == nil {
		i, err = f.disk.CreateImage(desc)
	} else {
		var older []block.VolumeID
		for _, other := range f.volumes[:slices.Index(f.volumes, v)] {
			if f.random.IntN(8) > 0 {
				older = append(older, other.id)
			}
		}
		i, err = f.disk.CreateSnapshotImage(desc, v.source.id, older)
	}
	if err == nil {
		err = errors.Join(i.Seal(f.generation, 0), i.SetChecksums(!f.switchesChecksums || f.random.IntN(3) > 0))
	}
	if err == nil && f.preallocates && v.source == nil {
		for n := f.random.IntN(40); n > 0 && err == nil; n-- {
			_, err = f.disk.Preallocate(preallocatedDescription(v.id), true, v.groups)
		}
	}
	if err != nil {
		return err
	}
	return do(i)
}

// step runs one random operation, and returns its name.
func (f *familyModel) step() (string, error) {
	if len(f.volumes) == 0 {
		f.add(modelVolume{})
	}
	v, group := f.volumes[f.random.IntN(len(f.volumes))], block.GroupIndex(f.random.IntN(familyGroups))
	n := f.random.IntN(100)
	if n < 52 && slices.Contains(f.volumes, v.source) {
		v = v.source
	}
	f.busy = v
	name := fmt.Sprintf(" volume %d, group %d", v.id.UUID[0], group)
	switch {
	case n < 64 && !v.here[group]:
		return "arrive" + name, f.arrive(v, group)
	case n < 36, n >= 52 && n < 60:
		return "write" + name, f.use(v, func(i *Image) error { return f.write(v, i, group) })
	case n < 52 && v.source == nil, n == 60:
		return "snapshot" + name, f.cut(v, f.add(modelVolume{source: v}))
	case n < 63:
		return "clone" + name, f.cut(v, f.add(modelVolume{}))
	case n < 68 && slices.Contains(f.volumes, v.source) && v.source.source == nil && len(v.groups()) > 0:
		return "revert to" + name, f.revert(v)
	case n < 78 && v.here[group]:
		v.here[group] = false
		return "leave" + name, f.use(v, func(i *Image) error { return i.Settle(f.generation, nil, []block.GroupIndex{group}) })
	case n < 78:
		return "arrive" + name, f.arrive(v, group)
	case n < 82:
		return "evict" + name, f.evict(v)
	case n < 92:
		return "delete" + name, f.delete(v)
	}
	f.busy = nil
	for _, i := range f.disk.IdleImages() {
		if err := i.CloseIfIdle(); err != nil {
			return "close", err
		}
	}
	return "tidy", f.disk.Tidy(f.t.Context())
}

// write changes a volume, or repairs a snapshot, while it and its snapshots are read.
func (f *familyModel) write(v *modelVolume, i *Image, group block.GroupIndex) error {
	if f.lends && v.source == nil && f.random.IntN(3) == 0 {
		return f.trimOnAFullDisk(v, i, group)
	}
	count := 1
	if v.source == nil && f.random.IntN(3) > 0 {
		if err := markGroup(i, group); err != nil { // so that more writes can be posted
			return err
		}
		if f.random.IntN(3) == 0 {
			return f.overwrite(v, i, group)
		}
		count += f.random.IntN(10)
	}
	var requests []*request
	for range count {
		requests = append(requests, f.change(v, group, max(2, 20/count)))
		switch other := f.volumes[f.random.IntN(len(f.volumes))]; {
		case f.random.IntN(2) == 0:
		case other.source == v && other != f.busy:
			requests = append(requests, &request{call: func() error { return other.verify(f.disk) }})
		default:
			requests = append(requests, f.read(v, group))
		}
	}
	return f.driver.run(i, requests...)
}

// markGroup sets all dirty bits of an extent group, like a fill that changes no block. The index
// counts that as scattered writes, and marks whole extents in the other groups too.
func markGroup(i *Image, group block.GroupIndex) error {
	x := i.handle.Index
	off := int64(group) * x.Geometry.GroupSize()
	a := index.Access{Off: off, Length: min(x.Geometry.GroupSize(), i.Size()-off), Only: new(grid.Ranges)}
	if err := x.Admit(&a); err != nil {
		return err
	}
	x.Finish(&a)
	return nil
}

// trimOnAFullDisk trims while all free space belongs to the reserve.
func (f *familyModel) trimOnAFullDisk(v *modelVolume, i *Image, group block.GroupIndex) error {
	s := &f.disk.device.Space
	s.Reserve = s.Free()
	s.Free()
	defer func() { s.Reserve = 0; s.Free() }()
	at := f.random.Int64N(windowSize/512) * 512
	p := v.content[group][at:min(windowSize, at+512<<f.random.IntN(9))]
	clear(p)
	return f.driver.write(i, erase(block.OpTrim, false, windowAt(group)+at, int64(len(p))))
}

// overwrite writes half of a window's blocks concurrently.
func (f *familyModel) overwrite(v *modelVolume, i *Image, group block.GroupIndex) error {
	var writes []*block.IO
	for _, n := range f.random.Perm(windowBlocks)[:windowBlocks/2] {
		p := fill(byte(1+f.random.IntN(11)), grain)
		copy(v.content[group][n*grain:], p)
		writes = append(writes, put(1, windowAt(group)+int64(n)*grain, p))
	}
	return f.driver.write(i, writes...)
}

// change covers at most limit blocks. Few contents exist, so that equal blocks are common.
func (f *familyModel) change(v *modelVolume, group block.GroupIndex, limit int) *request {
	unit := []int{grain, grain, grain, 512}[f.random.IntN(4)]
	at := f.random.IntN(windowSize/unit) * unit
	p := v.content[group][at:min(windowSize, at+(1+f.random.IntN(limit))*unit)]
	w := put(1, windowAt(group)+int64(at), fill(byte(f.random.IntN(12)), len(p)))
	if f.random.IntN(5) == 0 {
		w = erase([]block.Op{block.OpTrim, block.OpZero}[f.random.IntN(2)], false, w.Offset, w.Length)
	}
	return &request{io: w, begin: func() { clear(p); copy(p, w.Data) }}
}

func (f *familyModel) read(v *modelVolume, group block.GroupIndex) *request {
	at := f.random.Int64N(windowBlocks-1) * grain
	return f.driver.read(windowAt(group)+at, 2*grain, func(p []byte) {
		if !bytes.Equal(p, v.content[group][at:][:len(p)]) {
			f.t.Fatalf("volume %s, group %d: wrong content in block %d or the next", v.id, group, at/grain)
		}
	})
}

// cut clones a volume, and may write to it before the clone is complete.
func (f *familyModel) cut(from, to *modelVolume) error {
	to.content, to.here = from.content, from.here
	f.generation++
	return f.use(from, func(i *Image) error {
		defer i.RemoveClones()
		defer i.AbortClone(to.id)
		err := i.StartClone(block.Clone{
			Volume: to.id, Size: familySize, Generation: f.generation, ExtentGroups: from.groups(),
			Snapshot: to.source != nil, Identical: true,
		})
		if err == nil && from.source == nil && f.random.IntN(2) == 0 {
			err = f.write(from, i, from.groups()[0])
		}
		if f.generation++; err != nil {
			return err
		}
		if f.random.IntN(10) == 0 { // the attempt is abandoned
			to.here = [familyGroups]bool{}
			return nil
		}
		return i.FinishClone(f.t.Context(), to.id)
	})
}

func (f *familyModel) revert(snapshot *modelVolume) error {
	f.busy = snapshot.source
	if err := f.evict(snapshot.source); err != nil {
		return err
	}
	return f.cut(snapshot, snapshot.source)
}

// evict removes a volume from the disk.
func (f *familyModel) evict(v *modelVolume) error {
	v.here = [familyGroups]bool{}
	if err := f.disk.Quarantine(v.id, "test"); err != nil && !errors.Is(err, block.ErrNotFound) {
		return err
	}
	return f.disk.Purge(v.id)
}

func (f *familyModel) delete(v *modelVolume) error {
	f.volumes = slices.DeleteFunc(f.volumes, func(other *modelVolume) bool { return other == v })
	return f.evict(v)
}

// arrive migrates an extent group to the disk.
func (f *familyModel) arrive(v *modelVolume, group block.GroupIndex) error {
	v.here[group] = true
	return f.use(v, func(i *Image) error {
		list := []block.GroupIndex{group}
		if err := i.Arrive(f.generation, list); err != nil {
			return err
		}
		if err := f.copy(v, i, group); err != nil {
			return err
		}
		return i.Settle(f.generation, list, nil)
	})
}

// copy gives a window its content, in one of the ways that a primary may choose.
func (f *familyModel) copy(v *modelVolume, i *Image, group block.GroupIndex) (err error) {
	rest := &block.Fill{Offset: windowAt(group), Length: windowSize, Data: v.content[group][:]}
	missing := rest.Blocks()
	if other := f.volumes[f.random.IntN(len(f.volumes))]; other != v && other.source == v.source && other.here[group] {
		missing, err = f.adopt(v, other, i, group)
	} else if f.random.IntN(2) == 0 {
		var hash volume.Summer
		var sums []uint64
		for p := range slices.Chunk(rest.Data, grain) {
			sums = append(sums, hash.Sum(p))
		}
		missing, err = i.Offer(rest, 0, sums, nil)
	}
	if rest.Skip = rest.Blocks().Without(missing); err == nil {
		_, err = i.Fill(rest, nil)
	}
	if err != nil {
		return err
	}
	return i.Sync()
}

// differences marks the blocks in which two volumes differ.
func (v *modelVolume) differences(other *modelVolume, group block.GroupIndex) *block.ChangeMap {
	m, _ := block.NewChangeMap(windowAt(group), windowSize)
	for at := int64(0); at < windowSize; at += grain {
		if !bytes.Equal(v.content[group][at:][:grain], other.content[group][at:][:grain]) {
			m.Mark(windowAt(group)+at, grain, block.Changed)
		}
	}
	return m
}

func markedIn(m *block.ChangeMap) (set block.BlockSet) {
	off, _ := m.Bounds()
	for r := range m.Ranges() {
		for at := r.Offset; at < r.Offset+r.Length; at += grain {
			set.Add(at - off)
		}
	}
	return set
}

func (f *familyModel) adopt(v, other *modelVolume, i *Image, group block.GroupIndex) (missing block.BlockSet, err error) {
	m := v.differences(other, group)
	err = f.use(other, func(from *Image) error { return i.Adopt(from, m, 1) })
	if errors.Is(err, block.ErrUnsupported) {
		return block.BlocksBetween(0, windowSize), nil
	}
	return markedIn(m), err
}

// resume discards the result of an interrupted operation, and resyncs the writable volumes.
func (f *familyModel) resume() (err error) {
	f.generation++
	if v := f.busy; v != nil && (!slices.Contains(f.volumes, v) || f.random.IntN(2) == 0) {
		err = f.evict(v)
	} else if v != nil {
		v.here = [familyGroups]bool{}
		err = f.use(v, func(i *Image) error { return i.Settle(f.generation, nil, allGroups(i)) })
	}
	for _, v := range f.volumes {
		for _, group := range v.groups() {
			if v.source == nil {
				err = errors.Join(err, f.use(v, func(i *Image) error { return f.copy(v, i, group) }))
			}
		}
	}
	return err
}

// verifyDiff checks that the comparison of two random snapshots misses no change.
func (f *familyModel) verifyDiff() error {
	a, b := f.volumes[f.random.IntN(len(f.volumes))], f.volumes[f.random.IntN(len(f.volumes))]
	for _, group := range a.groups() {
		if a.source == nil || b.source == nil || !b.here[group] {
			continue
		}
		m, _ := block.NewChangeMap(windowAt(group), windowSize)
		err := getImage(f.t, f.disk, a.id).Diff(f.t.Context(), getImage(f.t, f.disk, b.id), m)
		if errors.Is(err, block.ErrUnsupported) { // different chains, and no extent maps
			continue
		}
		if missed := markedIn(a.differences(b, group)).Without(markedIn(m)); err != nil || !missed.Empty() {
			return fmt.Errorf("comparing %s with %s missed %x: %v", a.id, b.id, missed, err)
		}
		for r := range m.Ranges() {
			if r.Change == block.ChangedToZero && !allZero(a.content[group][r.Offset-windowAt(group):][:r.Length]) {
				return fmt.Errorf("comparing %s with %s took data for zeros", a.id, b.id)
			}
		}
	}
	return nil
}
