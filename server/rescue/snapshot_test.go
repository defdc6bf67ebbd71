package rescue

import (
	"bytes"
	"errors"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/vfs"
)

var labSnapshot = block.VolumeID{UUID: block.UUID{0xb}}

// newSnapshotLab takes two logged snapshots; the model is the older one. In each group, its first
// block is in its own log, its second in the newer one's, and its third in the source's image.
func newSnapshotLab(t *testing.T) *lab {
	l := newLab(t, true)
	for n, id := range []block.VolumeID{labSnapshot, {UUID: block.UUID{0xc}}} {
		for _, name := range "abc" {
			c := block.Clone{Volume: id, Name: "snap", Size: labSize, Generation: 1, ExtentGroups: l.layout.ExtentGroupsOn(l.id(name)), Snapshot: true}
			testkit.Check(t, errors.Join(l.image(name).StartClone(c), l.image(name).Finish(id)(t.Context())))
		}
		l.write("ab", int64(n)*blockSize, 1, 'n')
		l.write("bc", group+int64(n)*blockSize, 1, 'n')
	}
	l.wanted = labSnapshot
	return l
}

func (l *lab) tidy(name rune) {
	for range 2 {
		testkit.Check(l.t, l.disks[name].Tidy(l.t.Context()))
	}
}

// truncateChain empties those of a chain's files whose names contain a text.
func (l *lab) truncateChain(name rune, text string) {
	dir := testkit.Must(l.mem.OpenDir(path(name) + "/snapshots/" + labVolume.String() + ".1"))
	defer dir.Close()
	for _, e := range testkit.Must(dir.ReadDir()) {
		if strings.Contains(e.Name, text) {
			f := testkit.Must(dir.Open(e.Name, 0))
			testkit.Check(l.t, errors.Join(f.Truncate(0), f.Sync(), f.Close()))
		}
	}
}

func TestLoggedSnapshot(t *testing.T) {
	for when, change := range map[string]func(*lab, rune){
		"with open journals": func(*lab, rune) {},
		"at rest":            (*lab).tidy,
		"with a retired base": func(l *lab, name rune) {
			testkit.Check(l.t, errors.Join(l.disks[name].Quarantine(labVolume, "test"), l.disks[name].Purge(labVolume)))
			l.tidy(name)
		},
		"with kept extents":           func(l *lab, name rune) { testkit.Check(l.t, l.image(name).Settle(1, nil, []block.GroupIndex{0, 1})) },
		"with one copy of each index": func(l *lab, name rune) { l.truncateChain(name, ".a") },
	} {
		t.Run(when, func(t *testing.T) {
			l := newSnapshotLab(t)
			l.write("ab", extent, 1, 'n') // into a hole
			for _, name := range "abc" {
				change(l, name)
			}
			if r := l.rescue("abc", ""); r.Kind != "snapshot" || r.Counts != (Counts{Data: 6 * blockSize}) || len(r.Notes) > 0 {
				t.Errorf("got %+v", r)
			}
		})
	}
}

// Damage on one disk costs nothing. On both disks of the first group, the image has what is left.
func TestDamagedLoggedSnapshot(t *testing.T) {
	for what, c := range map[string]struct {
		damage           func(*lab, rune)
		problems, blocks string
	}{
		"logs":      {func(l *lab, name rune) { l.tidy(name); l.truncateChain(name, ".log") }, "corrupt 0+2", "\x00\x00x"},
		"journal":   {func(l *lab, name rune) { l.truncateChain(name, ".log") }, "corrupt 0+1, unproven 0+1024", "\x00nx"},
		"manifests": {func(l *lab, name rune) { l.truncateChain(name, "manifest") }, "unproven 0+1024", "nnx"},
		"index of the base": {func(l *lab, name rune) {
			l.damage(name, "head.idx", func(f vfs.File) error { return f.Truncate(0) })
		}, "unproven 0+1024", "xxx"},
		"data of the base": {func(l *lab, name rune) {
			l.damage(name, "head.img", func(f vfs.File) error { return f.Truncate(0) })
		}, "corrupt 2+1022", "xx\x00"},
	} {
		t.Run(what, func(t *testing.T) {
			l := newSnapshotLab(t)
			c.damage(l, 'b')
			l.rescue("abc", "")
			c.damage(l, 'a')
			for n, fill := range []byte(c.blocks) {
				copy(l.model[n*blockSize:], bytes.Repeat([]byte{fill}, blockSize))
			}
			l.rescue("abc", c.problems)
			list := l.mustOpen("abc").List()
			listed := list[slices.IndexFunc(list, func(v Volume) bool { return v.ID == labSnapshot })]
			if listed.Whole == strings.Contains(c.problems, "unproven") {
				t.Errorf("it is listed as %+v", listed)
			}
		})
	}
}

func TestOldBlocksBeatTheSourcesLaterOnes(t *testing.T) {
	l := newSnapshotLab(t)
	l.markClean("abc")
	l.truncateChain('a', "manifest")
	l.damage('b', "head.idx", func(f vfs.File) error { return f.Truncate(0) })
	l.rescue("abc", "unproven 0+1024")
}

func TestOutOfSyncSnapshotBeatsTheSourcesLaterBlocks(t *testing.T) {
	for out, problems := range map[string]string{"b": "unproven 0+1024", "ab": "stale 0+1024, unproven 2048+1024"} {
		t.Run(out, func(t *testing.T) {
			l := newSnapshotLab(t)
			l.layout.Volume = labSnapshot
			for _, name := range out {
				l.replica(name).In = false
			}
			l.layout.Serial++
			for _, name := range "ac" {
				img, stored := testkit.Must(l.disks[name].Image(labSnapshot)), l.layout
				testkit.Check(t, errors.Join(img.Seal(1, 0), img.StoreLayout(&stored)))
			}
			l.truncateChain('a', "manifest")
			l.rescue("abc", problems)
		})
	}
}
