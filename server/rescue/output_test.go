package rescue

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/vfs"
)

// interrupt stops an assembly after its first chunk. It then adds data beyond the checkpoint, as a
// killed run leaves it.
func (l *lab) interrupt(d *Disks) {
	ctx, cancel := context.WithCancel(l.t.Context())
	defer cancel()
	_, err := d.Assemble(ctx, labVolume, l.output, func(int64, int64) {
		if _, err := d.Assemble(ctx, labVolume, l.output, nil); !errors.Is(err, block.ErrInUse) {
			l.t.Errorf("a concurrent run: %v", err)
		}
		cancel()
	})
	if !errors.Is(err, context.Canceled) || mustNotExist(l.output) != nil {
		l.t.Fatalf("got %v, or the image has its final name", err)
	}
	f, err := os.OpenFile(l.output+partialSuffix, os.O_WRONLY, 0)
	testkit.Check(l.t, err)
	_, err = f.WriteAt([]byte("unsaved"), 2*group)
	testkit.Check(l.t, errors.Join(err, f.Close()))
}

func TestResume(t *testing.T) {
	l := newLab(t, true)
	l.corrupt('a', 0)
	l.model[0] = l.corrupt('b', 0)
	d := l.mustOpen("abc")
	l.interrupt(d)
	r, err := d.Assemble(t.Context(), labVolume, l.output, func(int64, int64) {})
	testkit.Check(t, err)
	if l.verify(r, "corrupt 0+1"); r.Resumed != extent || r.Data != 6*blockSize {
		t.Errorf("got %+v", r)
	}

	l.interrupt(l.mustOpen("ab"))
	if r := l.rescue("abc", "corrupt 0+1"); r.Resumed != 0 {
		t.Errorf("a run with other disks resumed at %d", r.Resumed)
	}
}

func TestNothingIsOverwritten(t *testing.T) {
	l := newLab(t, true)
	d := l.mustOpen("abc")
	for _, suffix := range []string{"", incompleteSuffix, partialSuffix, checkpointSuffix} {
		file := l.output + suffix
		testkit.Check(t, os.WriteFile(file, []byte("precious"), 0o600))
		_, err := d.Assemble(t.Context(), labVolume, l.output, nil)
		mentions(t, err, file)
		if got, err := os.ReadFile(file); string(got) != "precious" {
			t.Errorf("%s has %.20q, %v", file, got, err)
		}
		testkit.Check(t, os.Remove(file))
	}
	_, err := d.Assemble(t.Context(), labVolume, l.output, func(int64, int64) { testkit.Check(t, os.WriteFile(l.output, nil, 0o600)) })
	if !errors.Is(err, block.ErrExists) {
		t.Errorf("a file that appeared meanwhile: %v", err)
	}
}

func TestOutputIsOutsideTheDisks(t *testing.T) {
	dir, link := t.TempDir(), filepath.Join(t.TempDir(), "link")
	_, err := image.Init(vfs.OS{}, dir, labCluster, labGeometry)
	testkit.Check(t, errors.Join(err, os.Symlink(filepath.Join(dir, "volumes"), link)))
	d, err := Open(vfs.OS{}, []string{dir})
	testkit.Check(t, err)
	defer d.Close()
	for _, file := range []string{dir + "/x", dir + "/volumes/x", link + "/x", link + "/../x"} {
		_, err := d.Assemble(t.Context(), labVolume, file, nil)
		mentions(t, err, "is inside disk")
	}
}

func FuzzDecodeCheckpoint(f *testing.F) {
	f.Add([]byte(`{"type":"gabion-rescue","format":1,"offset":4096,"ranges":{"corrupt":[{"offset":0,"length":4096,"problem":"corrupt"}]}}`))
	f.Add([]byte(`{"type":"gabion-rescue","format":1,"offset":-1}`))
	f.Fuzz(func(t *testing.T, p []byte) {
		c, err := decodeCheckpoint(p)
		if err != nil {
			return
		}
		c.Ranges.add(Range{Offset: c.Offset, Length: blockSize, Problem: Corrupt})
		if c.Offset < 0 || c.Offset%blockSize != 0 || len(c.Ranges.sorted()) == 0 {
			t.Errorf("accepted %+v", c)
		}
	})
}
