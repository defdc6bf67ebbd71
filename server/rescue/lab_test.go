package rescue

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

const (
	extent  = block.MinExtentSize
	group   = extent * block.ExtentsPerGroup
	labSize = 3 * group
)

var (
	labGeometry = block.Geometry{ExtentSize: extent}
	labCluster  = block.ClusterID{UUID: block.UUID{0xc}}
	labVolume   = block.VolumeID{UUID: block.UUID{0xa}}
)

// lab is the volume "db" on the in-memory disks /a, /b and /c. Its first extent group is on /a and
// /b, its second on /b and /c, and its third is not allocated. Tests play the primary.
type lab struct {
	t      *testing.T
	mem    *vfstest.Mem
	disks  map[rune]*image.Disk
	layout block.Layout
	model  []byte // the flushed content
	output string
	wanted block.VolumeID // what rescue assembles
}

// newLab writes three blocks to each allocated group. Without records, the disks have format 1.
func newLab(t *testing.T, records bool) *lab {
	l := &lab{t: t, mem: vfstest.NewMem(), disks: map[rune]*image.Disk{}, model: make([]byte, labSize), output: filepath.Join(t.TempDir(), "out")}
	l.wanted = labVolume
	l.layout = block.Layout{Volume: labVolume, Generation: 1, Size: labSize, LayoutLabel: block.LayoutLabel{Name: "db"}}
	for _, name := range "abc" {
		l.addDisk(name, labCluster)
		img, err := l.disks[name].CreateImage(image.Description{ID: labVolume, Name: "db", Size: labSize})
		testkit.Check(t, err)
		testkit.Check(t, errors.Join(img.Seal(1, 0), img.SetChecksums(records)))
		l.layout.Replicas = append(l.layout.Replicas, block.LayoutReplica{Disk: l.id(name), In: true, Admitted: 1})
	}
	for extentGroup, names := range []string{"ab", "bc"} {
		placed := block.LayoutGroup{Index: block.GroupIndex(extentGroup)}
		for _, name := range names {
			testkit.Check(t, l.image(name).Allocate(1, []block.GroupIndex{placed.Index}))
			placed.Disks = append(placed.Disks, l.id(name))
		}
		l.layout.ExtentGroups = append(l.layout.ExtentGroups, placed)
		l.flushed(names, int64(extentGroup)*group, 3, 'x'+byte(extentGroup))
	}
	if records {
		l.record("abc")
	}
	l.markClean("abc")
	return l
}

func path(name rune) string { return "/" + string(name) }

func (l *lab) addDisk(name rune, cluster block.ClusterID) {
	testkit.Check(l.t, l.mem.MkdirAll(path(name)))
	_, err := image.Init(l.mem, path(name), cluster, labGeometry)
	testkit.Check(l.t, err)
	d, err := image.Open(l.mem, image.Config{Path: path(name), Cluster: cluster, Geometry: labGeometry})
	testkit.Check(l.t, err)
	l.t.Cleanup(func() { testkit.Check(l.t, d.Close()) })
	l.disks[name] = d
}

func (l *lab) id(name rune) block.DiskID { return l.disks[name].ID() }

func (l *lab) replica(name rune) *block.LayoutReplica { return &l.layout.Replicas[name-'a'] }

func (l *lab) image(name rune) *image.Image {
	img, err := l.disks[name].Image(labVolume)
	testkit.Check(l.t, err)
	return img
}

// record stores the next layout record on some disks.
func (l *lab) record(names string) {
	l.layout.Serial++
	for _, name := range names {
		stored := l.layout
		testkit.Check(l.t, l.image(name).StoreLayout(&stored))
	}
}

// write fills blocks on some disks, and returns the data.
func (l *lab) write(names string, off int64, blocks int, fill byte) []byte {
	data := bytes.Repeat([]byte{fill}, blocks*blockSize)
	for _, name := range names {
		img := l.image(name)
		w := &block.IO{Generation: img.Generation(), Sequence: 1, Op: block.OpWrite, Offset: off, Length: int64(len(data)), Data: data}
		testkit.Check(l.t, img.Reserve(w))
		_, failure := img.Execute(block.Transfer{IO: w})
		testkit.Check(l.t, errors.Join(failure, img.Sync()))
	}
	return data
}

// flushed is a write that the rescued image must have.
func (l *lab) flushed(names string, off int64, blocks int, fill byte) {
	copy(l.model[off:], l.write(names, off, blocks, fill))
}

// markClean stores the checksums and clears the dirty bits, as an idle primary does.
func (l *lab) markClean(names string) {
	for _, name := range names {
		testkit.Check(l.t, l.image(name).ClearDirtyBits(1, true))
	}
}

// damage changes a file of an image behind its back.
func (l *lab) damage(name rune, file string, change func(vfs.File) error) {
	dir, err := l.mem.OpenDir(path(name) + "/volumes/" + labVolume.String())
	testkit.Check(l.t, err)
	f, err := dir.Open(file, 0)
	testkit.Check(l.t, err)
	testkit.Check(l.t, errors.Join(change(f), f.Sync(), f.Close(), dir.Close()))
}

// corrupt flips the first byte of a block, and returns its new value.
func (l *lab) corrupt(name rune, off int64) byte {
	wrong := ^l.model[off]
	l.damage(name, "head.img", func(f vfs.File) error {
		_, err := f.WriteAt([]byte{wrong}, off)
		return err
	})
	return wrong
}

// open opens some disks as a power cut would leave them now.
func (l *lab) open(names string) (*Disks, error) {
	var paths []string
	for _, name := range names {
		paths = append(paths, path(name))
	}
	d, err := open(l.mem.Crash(0), paths, func(string) string { return "" })
	if err == nil {
		l.t.Cleanup(d.Close)
	}
	return d, err
}

func (l *lab) mustOpen(names string) *Disks {
	l.t.Helper()
	d, err := l.open(names)
	testkit.Check(l.t, err)
	return d
}

// rescue assembles the volume from some disks, and checks the result with verify.
func (l *lab) rescue(names, problems string) Result {
	l.t.Helper()
	r, err := l.mustOpen(names).Assemble(l.t.Context(), l.wanted, l.output, func(int64, int64) {})
	testkit.Check(l.t, err)
	l.verify(r, problems)
	return r
}

// verify compares an image with the model, and its ranges, in blocks, with problems.
func (l *lab) verify(r Result, problems string) {
	l.t.Helper()
	if got := inBlocks(r.Ranges); got != problems || r.Whole != (problems == "") {
		l.t.Errorf("the problems are %q, want %q: %+v", got, problems, r)
	}
	file := l.output
	if problems != "" {
		file += incompleteSuffix
	}
	if left, _ := filepath.Glob(l.output + "*"); r.File != file || len(left) != 1 {
		l.t.Errorf("the image is %s among %q, want only %s", r.File, left, file)
	}
	got, err := os.ReadFile(file)
	testkit.Check(l.t, errors.Join(err, os.Remove(file)))
	if !bytes.Equal(got, l.model) {
		l.t.Errorf("the image of %d bytes differs from the model", len(got))
	}
}

func inBlocks(list []Range) string {
	var words []string
	for _, r := range list {
		words = append(words, fmt.Sprintf("%s %d+%d", r.Problem, r.Offset/blockSize, r.Length/blockSize))
	}
	return strings.Join(words, ", ")
}
