package meter

import (
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/internal/usage"
	"github.com/gabion-storage/gabion/server/vfs"
)

const (
	page       = 4096
	groupPages = 256
)

// fakeDisk is a file system with reflinks. Images 0 to 9 are one family, 10 to 19 the next.
type fakeDisk struct {
	files     map[byte]*fakeFile
	owners    map[int64]int // by physical page
	next      int64         // the last physical page taken
	reads     map[byte]int
	err       error
	noReflink bool
	meter     *Meter
}

type fakeFile struct {
	pages   []int64 // physical; 0: a hole
	changed int64
	hidden  bool // not an image
}

func id(n byte) block.VolumeID { return block.VolumeID{UUID: block.UUID{n}} }

func newFakeDisk() *fakeDisk {
	relatives := func(of block.VolumeID) (list []block.VolumeID) {
		for n := range byte(10) {
			list = append(list, id(of.UUID[0]/10*10+n))
		}
		return list
	}
	g := block.Geometry{ExtentSize: groupPages * page / block.ExtentsPerGroup}
	return &fakeDisk{files: map[byte]*fakeFile{}, owners: map[int64]int{}, reads: map[byte]int{}, meter: New(g, relatives)}
}

func (d *fakeDisk) set(n byte, at int, physical int64) {
	if d.files[n] == nil {
		d.files[n] = &fakeFile{}
	}
	f := d.files[n]
	f.pages = append(f.pages, make([]int64, max(0, at+1-len(f.pages)))...)
	d.owners[f.pages[at]]--
	d.owners[physical]++
	f.pages[at] = physical
	f.changed++
}

func (d *fakeDisk) write(n byte, at, pages int) {
	for i := range pages {
		d.next++
		d.set(n, at+i, d.next)
	}
}

func (d *fakeDisk) clone(from, to byte) {
	for at, physical := range d.files[from].pages {
		d.set(to, at, physical)
	}
}

func (d *fakeDisk) remove(n byte) {
	for at := range d.files[n].pages {
		d.set(n, at, 0)
	}
	delete(d.files, n)
}

func (d *fakeDisk) ImageWritten(id block.VolumeID) int64 { return d.files[id.UUID[0]].changed * page }

func (d *fakeDisk) ChainUsage() []usage.Chain { return nil }

func (d *fakeDisk) Reflink() bool { return !d.noReflink }

func (d *fakeDisk) Images() (list []block.VolumeID) {
	for _, n := range slices.Sorted(maps.Keys(d.files)) {
		if !d.files[n].hidden {
			list = append(list, id(n))
		}
	}
	return list
}

func (d *fakeDisk) StatImage(id block.VolumeID) (vfs.Info, error) {
	f := d.files[id.UUID[0]]
	info := vfs.Info{Changed: f.changed}
	for _, physical := range f.pages {
		info.Allocated += min(physical, 1) * page
	}
	return info, nil
}

func (d *fakeDisk) ImageExtents(id block.VolumeID, dst []vfs.Extent, off int64) (n int, err error) {
	d.reads[id.UUID[0]]++
	f := d.files[id.UUID[0]]
	if f == nil {
		return 0, block.ErrNotFound
	}
	for at := off / page; at < int64(len(f.pages)) && n < len(dst); at++ {
		physical := f.pages[at]
		switch shared := d.owners[physical] > 1; {
		case physical == 0:
		case n > 0 && physical > 1 && f.pages[at-1] == physical-1 && dst[n-1].Shared == shared:
			dst[n-1].Length += page
		default:
			dst[n] = vfs.Extent{Offset: at * page, Length: page, Shared: shared, Physical: physical * page}
			n++
		}
	}
	return n, d.err
}

func (d *fakeDisk) measure(passes int, budget time.Duration) (spaces map[block.VolumeID]*Space) {
	for range passes {
		_, spaces = d.meter.Measure(d, budget)
	}
	return spaces
}

// verify compares the figures with a count of every page.
func (d *fakeDisk) verify(t *testing.T, spaces map[block.VolumeID]*Space) {
	t.Helper()
	want, got, counted := map[block.GroupIndex]int64{}, map[block.GroupIndex]int64{}, map[int64]bool{}
	for n, f := range d.files {
		var exclusive, fair, sum int64
		for at, physical := range f.pages {
			if physical == 0 {
				continue
			}
			if fair += page / int64(d.owners[physical]); d.owners[physical] == 1 {
				exclusive += page
			}
			if !counted[physical] {
				want[block.GroupIndex(at/groupPages)] += page
			}
			counted[physical] = true
		}
		s := spaces[id(n)]
		for _, r := range s.ExtentGroups {
			got[r.ExtentGroup] += r.Charged
			sum += r.Charged
		}
		if s.Exclusive != exclusive || s.Charged != sum || s.Charged < fair || s.Charged > fair+fair/50 {
			t.Fatalf("image %d: %+v, want %d exclusive and about %d charged", n, s, exclusive, fair)
		}
	}
	if !maps.Equal(got, want) {
		t.Fatalf("extent groups are charged %v, but take %v", got, want)
	}
}

func TestEveryBlockCountsOnce(t *testing.T) {
	for seed := range uint64(20) {
		t.Log("seed", seed)
		d, r := newFakeDisk(), rand.New(rand.NewPCG(seed, 0))
		for range 60 {
			switch n := byte(r.IntN(13)); {
			case d.files[n] == nil, r.IntN(3) == 0:
				d.write(n, r.IntN(1500), 1+r.IntN(600))
				for range r.IntN(300) {
					d.write(n, r.IntN(2000), 1)
				}
			case r.IntN(4) == 0:
				d.remove(n)
			default:
				d.clone(n, n/10*10+byte(r.IntN(10)))
			}
			d.verify(t, d.measure(1, time.Hour))
		}
	}
}

func TestUnchangedFamiliesAreSkipped(t *testing.T) {
	d := newFakeDisk()
	d.write(0, 0, 10)
	d.clone(0, 1)
	d.write(10, 0, 10)
	d.measure(2, time.Hour)
	clear(d.reads)
	d.write(10, 0, 1)
	if d.measure(100, time.Hour); !maps.Equal(d.reads, map[byte]int{10: 2}) {
		t.Errorf("reads by image: %v", d.reads)
	}
}

func TestScansOfALargeFamilyFollowItsChanges(t *testing.T) {
	for _, pages := range []int{cheapScan, 10 * cheapScan} {
		d := newFakeDisk()
		for at := range pages {
			d.write(0, pages-1-at, 1)
		}
		d.clone(0, 1)
		d.measure(2, time.Hour)
		clear(d.reads)
		for at := range 100 {
			d.write(0, at, 1)
			d.measure(1, time.Hour)
		}
		if len(d.reads) > 0 {
			t.Errorf("%d pages: 100 writes caused these reads by image: %v", pages, d.reads)
		}
		d.write(0, 0, 2*pages/driftParts)
		d.verify(t, d.measure(2, time.Hour))
		d.remove(1)
		d.verify(t, d.measure(1, time.Hour))
	}
}

func TestSmallImageOfALargeFamilyIsMeasuredLate(t *testing.T) {
	const pages = 2 * cheapScan
	d := newFakeDisk()
	d.write(0, 0, 100)
	d.clone(0, 1)
	for at := range pages {
		d.write(1, 100+pages-at, 1)
	}
	d.measure(2, time.Hour)
	clear(d.reads)
	d.write(0, 0, 50)
	if d.measure(100, time.Hour); len(d.reads) > 0 {
		t.Errorf("reads by image: %v", d.reads)
	}
	d.verify(t, d.measure(pages/extentsPerPass, time.Hour))
}

// The file system frees a deleted image some time after it has left the disk's list.
func TestSharingWithAnotherFileEnds(t *testing.T) {
	d := newFakeDisk()
	d.write(0, 0, 10)
	d.clone(0, 1)
	d.files[1].hidden = true
	if s := d.measure(3, time.Hour)[id(0)]; s.Exclusive != 0 || s.Charged != 10*page {
		t.Errorf("while shared: %+v", s)
	}
	d.remove(1)
	d.verify(t, d.measure(2, time.Hour))
}

// Time stands still in the bubble, so a pass without a budget makes exactly one step.
func TestLargeBusyFamily(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newFakeDisk()
		for i := range 10 * batchExtents {
			d.write(0, 2*i, 1)
		}
		d.clone(0, 1)
		d.write(10, 0, 1)
		if s := d.measure(6, 0); s[id(0)] != nil || s[id(10)] == nil {
			t.Fatalf("only the small family should be measured by now: %v", s)
		}
		d.remove(1)
		for pass := 0; d.measure(1, 0)[id(0)] == nil; pass++ {
			if d.write(0, 0, 1); pass == 50 {
				t.Fatal("the scan does not end under writes")
			}
		}
		d.verify(t, d.measure(100, 0))
	})
}

func TestWithoutExtentMap(t *testing.T) {
	alone := &Space{Exclusive: page, Charged: page}
	for name, c := range map[string]struct {
		err             error
		noReflink       bool
		related, single *Space
	}{
		"no reflinks": {block.ErrUnsupported, true, alone, alone},
		"reflinks":    {block.ErrUnsupported, false, nil, alone},
		"I/O error":   {block.ErrIO, false, nil, nil},
	} {
		d := newFakeDisk()
		d.err, d.noReflink = c.err, c.noReflink
		for _, n := range []byte{0, 1, 10} {
			d.write(n, 0, 1)
		}
		if s := d.measure(1, time.Hour); !s[id(0)].Equal(c.related) || !s[id(10)].Equal(c.single) {
			t.Errorf("%s: %+v with a relative, %+v without", name, s[id(0)], s[id(10)])
		}
	}
}

func TestTooManyExtentGroups(t *testing.T) {
	d := newFakeDisk()
	for group := range maxGroups {
		d.write(0, group*groupPages, 1)
	}
	d.verify(t, d.measure(1, time.Hour))
	d.write(0, maxGroups*groupPages, 1)
	if s := d.measure(1, time.Hour)[id(0)]; s.ExtentGroups != nil || s.Charged != (maxGroups+1)*page {
		t.Errorf("%d bytes in %d extent groups", s.Charged, len(s.ExtentGroups))
	}
}
