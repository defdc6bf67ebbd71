package rescue

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/vfs"
)

// The ranges in these tests are in blocks. An extent has 64, and an extent group 1024.

func mentions(t *testing.T, said any, words string) {
	t.Helper()
	if text := fmt.Sprintf("%+v", said); !strings.Contains(text, words) {
		t.Errorf("%q is not in: %s", words, text)
	}
}

func TestWholeVolume(t *testing.T) {
	l := newLab(t, true)
	if r := l.rescue("abc", ""); r.Counts != (Counts{Data: 6 * blockSize}) {
		t.Errorf("got %+v", r.Counts)
	}
	l.flushed("ab", blockSize, 1, 'n') // its checksum is not stored yet
	if r := l.rescue("cba", ""); r.Unverified != blockSize {
		t.Errorf("got %+v", r.Counts)
	}
}

func TestReplicaThatIsOut(t *testing.T) {
	l := newLab(t, true)
	l.replica('b').In = false
	l.record("ac")
	l.flushed("a", 0, 1, 'n')
	l.flushed("c", group, 1, 'n')
	l.markClean("ac")
	mentions(t, l.rescue("bac", "").Notes, "the replica on /b is stale")
	l.rescue("ac", "")

	l.model[0] = l.corrupt('a', 0) // the stale replica's good block is no substitute
	l.rescue("abc", "corrupt 0+1")

	copy(l.model, strings.Repeat("x", blockSize))
	r := l.rescue("bc", "stale 0+1024, unproven 2048+1024")
	mentions(t, r.Ranges, "absent disk "+l.id('a').String())

	copy(l.model[group:], strings.Repeat("y", blockSize))
	l.rescue("b", "unproven 0+1024, unproven 1024+1024, unproven 2048+1024")
}

// A replica that may be outdated still supplies a block that has the expected checksum.
func TestSpareReplica(t *testing.T) {
	l := newLab(t, true)
	l.replica('b').In = false
	l.record("ac")
	l.corrupt('a', blockSize)
	if r := l.rescue("abc", ""); r.Replaced != blockSize {
		t.Errorf("got %+v", r.Counts)
	}
}

func TestAbsentDisks(t *testing.T) {
	l := newLab(t, true)
	l.rescue("ab", "unproven 1024+1024, unproven 2048+1024")
	clear(l.model[group:])
	mentions(t, l.rescue("a", "unproven 0+1024, missing 1024+1024, unproven 2048+1024").Needs, l.id('c').String())
}

func TestFormat1(t *testing.T) {
	l := newLab(t, false)
	mentions(t, l.rescue("abc", "unproven 0+2048, unproven 2048+1024").Ranges, "format 1")

	l.flushed("b", 0, 1, 'n') // /a was out, and only the dirty bit on /b shows it
	l.rescue("abc", "conflict 0+1, unproven 0+2048, unproven 2048+1024")

	testkit.Check(t, l.image('b').Seal(2, 1))
	l.markClean("b")
	l.rescue("abc", "unproven 0+2048, unproven 2048+1024")
}

func TestDiskRestoredFromAnOldCopy(t *testing.T) {
	for _, old := range "ab" {
		current := strings.Replace("abc", string(old), "", 1)
		for name, c := range map[string]struct {
			advance  func(*lab)
			problems string
		}{
			"older record": {func(l *lab) { l.record(current) }, "conflict 0+1"},
			"older generation": {func(l *lab) {
				l.layout.Generation = 2
				for _, name := range current {
					testkit.Check(l.t, l.image(name).Seal(2, 1))
				}
				for _, name := range "abc" {
					l.replica(name).Admitted = 2
				}
				l.record(current)
			}, map[rune]string{'a': "unproven 0+1024, unproven 2048+1024", 'b': "unproven 0+2048, unproven 2048+1024"}[old]},
		} {
			t.Run(name+" on "+string(old), func(t *testing.T) {
				l := newLab(t, true)
				c.advance(l)
				l.flushed(current[:1], 0, 1, 'n')
				l.markClean(current)
				l.rescue("abc", c.problems)
			})
		}
	}
}

// The old copy's dirty bit explains the difference, but must not make it win.
func TestOldCopyTakenUnderLoad(t *testing.T) {
	l := newLab(t, true)
	l.flushed("ab", 0, 1, 'o')
	testkit.Check(t, errors.Join(l.image('a').Checkpoint(), l.image('a').Checkpoint()))
	l.record("bc")
	l.flushed("b", 0, 1, 'n')
	l.markClean("b")
	mentions(t, l.rescue("abc", "").Notes, "/a lacks the newest layout record")
}

func TestUnflushedWriteIsNoConflict(t *testing.T) {
	l := newLab(t, true)
	l.write("a", 0, 1, 'n')
	if r := l.rescue("abc", ""); r.Unsettled != blockSize {
		t.Errorf("got %+v", r.Counts)
	}
}

// Without checksums, only the vote can tell damage in a region that was marked in advance.
func TestMajorityBeatsADirtyBit(t *testing.T) {
	right, wrong := []byte("right"), []byte("wrong")
	all := []version{{data: wrong, dirty: true}, {data: right}, {data: right}}
	for n := range all {
		all[n].Condition = block.Unchecked
	}
	if c := choose(all, true); string(c.data) != "right" {
		t.Errorf("among in-sync replicas, chose %q", c.data)
	}
	if c := choose(all, false); string(c.data) != "wrong" || c.problem != Conflict {
		t.Errorf("among replicas that may have missed a write, chose %q with the problem %q", c.data, c.problem)
	}
}

func TestBadBlocks(t *testing.T) {
	l := newLab(t, true)
	l.corrupt('a', 0)
	l.corrupt('b', blockSize)
	l.damage('c', "head.img", func(f vfs.File) error { return f.PunchHole(group, extent) })
	if r := l.rescue("abc", ""); r.Replaced != 5*blockSize {
		t.Errorf("got %+v", r.Counts)
	}

	l.model[0] = l.corrupt('b', 0)
	l.damage('b', "head.img", func(f vfs.File) error { return f.PunchHole(group, extent) })
	clear(l.model[group:])
	l.rescue("abc", "corrupt 0+1, corrupt 1024+3")

	l.damage('b', "head.sum", func(f vfs.File) error { return f.Truncate(0) }) // the other replicas still know
	l.model[blockSize] = 'x'
	l.rescue("abc", "corrupt 0+1, corrupt 1024+3")
}

func TestLostBlock(t *testing.T) {
	l := newLab(t, true)
	for _, name := range "ab" {
		testkit.Check(t, l.image(name).Resolve([]block.Verdict{{Kind: block.CondemnBlind, Offset: blockSize}}))
	}
	mentions(t, l.rescue("abc", "corrupt 1+1").Ranges, "recorded it as lost")
}

func TestTruncatedImage(t *testing.T) {
	l := newLab(t, true)
	l.damage('b', "head.img", func(f vfs.File) error { return f.Truncate(blockSize + 1) })
	l.rescue("abc", "")
	l.damage('c', "head.img", func(f vfs.File) error { return f.Truncate(group + 2*blockSize) })
	clear(l.model[group+2*blockSize:])
	l.rescue("abc", "missing 1026+1022")
}

func TestUnusableImages(t *testing.T) {
	l := newLab(t, true)
	l.damage('a', "head.idx", func(f vfs.File) error { return f.Truncate(0) })
	testkit.Check(t, l.disks['c'].Quarantine(labVolume, "test"))
	r := l.rescue("abc", "unproven 0+1024, unproven 1024+1024, unproven 2048+1024")
	mentions(t, r.Notes, "the image on /a is not used")
	mentions(t, r.Notes, "/c has a quarantined image")

	d := l.mustOpen("ac")
	if list := d.List(); len(list) != 1 || list[0].Whole || list[0].Name != "db" {
		t.Errorf("got %+v", list)
	}
	if _, err := d.Assemble(t.Context(), labVolume, l.output, nil); !errors.Is(err, block.ErrNotFound) {
		t.Errorf("got %v", err)
	}
}

func TestMigrations(t *testing.T) {
	l := newLab(t, true)
	testkit.Check(t, l.image('c').Arrive(1, []block.GroupIndex{0}))
	l.write("c", 0, 1, 'x') // partly copied
	l.rescue("abc", "")
	model := l.model
	l.model = append(make([]byte, group), model[group:]...)
	l.rescue("c", "missing 0+1024, unproven 1024+1024, unproven 2048+1024")
	l.model = model

	l.write("c", 0, 3, 'x')
	// The move is committed, but not cleaned up: /a and /b have leftovers.
	l.layout.ExtentGroups[0].Disks = []block.DiskID{l.id('c')}
	l.record("abc")
	l.flushed("c", 0, 1, 'n')
	l.rescue("abc", "")
}

func TestUnfinishedLoad(t *testing.T) {
	l := newLab(t, true)
	for finished, problems := range map[bool]string{false: "unfinished 0+3072", true: ""} {
		described := &metapb.Volume{Id: labVolume.String(), Name: "db", Policy: &metapb.Policy{Replicas: 2}, Load: &metapb.Load{Origin: "backup b1", Finished: finished}}
		l.layout.Description = described.Description()
		l.record("abc")
		l.rescue("abc", problems)
		if listed := l.mustOpen("abc").List()[0]; listed.Whole != finished {
			t.Errorf("finished %t: got %+v", finished, listed)
		}
	}
}

func TestTwoVolumesOfOneName(t *testing.T) {
	l := newLab(t, true)
	other := block.VolumeID{UUID: block.UUID{0xb}}
	_, err := l.disks['c'].CreateImage(image.Description{ID: other, Name: "db", Size: group})
	testkit.Check(t, err)
	d := l.mustOpen("abc")
	if list := d.List(); len(list) != 2 || !list[0].Whole || list[0].Kind != "volume" || inBlocks(list[1].Ranges) != "unproven 0+1024" {
		t.Errorf("got %+v", list)
	}
	_, err = d.Find("db")
	mentions(t, err, other.String())
	mentions(t, err, labVolume.String())
	if id, err := d.Find(other.String()); id != other || err != nil {
		t.Errorf("got %v, %v", id, err)
	}
	if _, err := d.Find("nothing"); !errors.Is(err, block.ErrNotFound) {
		t.Errorf("got %v", err)
	}
}

func TestFindByClaim(t *testing.T) {
	l := newLab(t, true)
	describe := func(id block.VolumeID) string {
		return (&metapb.Volume{Id: id.String(), Policy: &metapb.Policy{}, Claim: &metapb.Claim{Namespace: "shop", Name: "orders"}}).Description()
	}
	wantFound := func(want block.VolumeID) {
		t.Helper()
		if id, err := l.mustOpen("abc").Find("shop/orders"); id != want || err != nil {
			t.Errorf("got %v, %v; want %v", id, err, want)
		}
	}
	l.layout.Description = describe(labVolume)
	l.record("abc")
	wantFound(labVolume)

	retained := l.layout
	retained.Volume = block.VolumeID{UUID: block.UUID{0xb}}
	retained.Description = describe(retained.Volume)
	img := testkit.Must(l.disks['c'].CreateImage(image.Description{ID: retained.Volume, Name: "old", Size: labSize}))
	testkit.Check(t, errors.Join(img.Seal(1, 0), img.SetChecksums(true), img.StoreLayout(&retained)))
	_, err := l.mustOpen("abc").Find("shop/orders")
	mentions(t, err, "2 volumes record the claim")

	named := block.VolumeID{UUID: block.UUID{0xd}}
	testkit.Must(l.disks['c'].CreateImage(image.Description{ID: named, Name: "shop/orders", Size: group}))
	wantFound(named)
}

func TestRefusedDisks(t *testing.T) {
	l := newLab(t, true)
	l.addDisk('f', block.ClusterID{UUID: block.UUID{0xf}})
	testkit.Check(t, l.mem.MkdirAll("/e"))
	for names, words := range map[string]string{"af": "one cluster at a time", "aba": "give it once", "ae": "gabion.json", "az": "/z", "": "no disk"} {
		_, err := l.open(names)
		mentions(t, err, words)
	}
	if _, err := Open(l.mem, []string{"/a"}); !errors.Is(err, block.ErrInUse) {
		t.Errorf("a disk in use: %v", err)
	}
}

func TestRangesAreBounded(t *testing.T) {
	r := ranges{}
	const n = maxRanges + 10
	for i := range int64(n) {
		r.add(Range{Offset: 2 * i, Length: 1, Problem: Corrupt})
	}
	all := r.sorted()
	if last := all[len(all)-1]; len(all) != maxRanges || last.Offset+last.Length != 2*n-1 {
		t.Errorf("got %d ranges, the last %+v", len(all), last)
	}
}
