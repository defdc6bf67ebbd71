package transfer

import (
	"bytes"
	"context"
	"errors"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
	"unicode/utf8"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metadata"
)

func file(t *testing.T, content []byte) string {
	path := filepath.Join(t.TempDir(), "image")
	testkit.Check(t, os.WriteFile(path, content, 0o600))
	return path
}

func input(t *testing.T, path string) *Input {
	t.Helper()
	in, err := OpenInput(t.Context(), path, true)
	testkit.Check(t, err)
	t.Cleanup(func() { testkit.Check(t, in.Close()) })
	return in
}

// sparseFile writes a file of an odd length with holes, written zeros and data. It returns the
// content, padded to a volume's size.
func sparseFile(t *testing.T) (path string, content []byte) {
	seed := rand.Uint64()
	t.Log("seed", seed)
	random := rand.New(rand.NewPCG(seed, 0))
	length := 6<<20 + random.Int64N(1<<20)
	path, content = file(t, nil), make([]byte, roundUp(length))
	f, err := os.OpenFile(path, os.O_WRONLY, 0)
	testkit.Check(t, err)
	for i := range int64(41) {
		at := min(i*length/40, length-1)
		p := bytes.Repeat([]byte{byte(random.IntN(4))}, int(min(1+random.Int64N(100_000), length-at)))
		copy(content[at:], p)
		_, err := f.WriteAt(p, at)
		testkit.Check(t, err)
	}
	testkit.Check(t, f.Close())
	return path, content
}

var errKilled = errors.New("killed")

func TestImageFileResumesAndAppearsOnlyWhenWhole(t *testing.T) {
	path, want := sparseFile(t)
	in, to := input(t, path), Destination{Path: filepath.Join(t.TempDir(), "copy")}
	var saved int64
	for {
		out, err := to.open()
		testkit.Check(t, err)
		if got := out.resumeAt("a", in.size); got != saved || out.resumeAt("b", in.size) != 0 {
			t.Fatalf("it would resume at %d, want %d, and only for the same content", got, saved)
		}
		err = fillOutput(t.Context(), out, "a", in.size, contentOfImage(in, in.size), func(p backup.Progress) error {
			if saved = p.Offset; saved < in.size {
				return errors.Join(out.checkpoint(saved), errKilled)
			}
			return nil
		})
		if _, err := os.Stat(to.Path); !os.IsNotExist(err) {
			t.Fatalf("the file has its name before the commit: %v", err)
		}
		if !errors.Is(err, errKilled) {
			testkit.Check(t, errors.Join(err, out.commit()))
			out.release()
			break
		}
		out.release()
	}
	if got, err := os.ReadFile(to.Path); err != nil || !bytes.Equal(got, want) {
		t.Fatalf("the copy differs: %v", err)
	}
	if left, err := filepath.Glob(to.Path + "*"); err != nil || len(left) != 1 {
		t.Errorf("the files are %v: %v", left, err)
	}
}

func TestPartialFileOfOtherContentIsEmptied(t *testing.T) {
	to := Destination{Path: filepath.Join(t.TempDir(), "copy")}
	testkit.Check(t, os.WriteFile(to.Path+partialSuffix, append(bytes.Repeat([]byte{1}, 8192), encodeRecord("a", 8192, 4096)...), 0o600))
	out, err := to.open()
	testkit.Check(t, err)
	defer out.release()
	zeros := func(context.Context, backup.Sink, int64, backup.ProgressFunc) error { return nil }
	testkit.Check(t, errors.Join(fillOutput(t.Context(), out, "b", 8192, zeros, nil), out.commit()))
	if got, err := os.ReadFile(to.Path); err != nil || !bytes.Equal(got, make([]byte, 8192)) {
		t.Fatalf("data of the other content is left: %v", err)
	}
}

func TestBadDestinations(t *testing.T) {
	dir := t.TempDir()
	pipe, busy := filepath.Join(dir, "pipe"), filepath.Join(dir, "busy")
	testkit.Check(t, unix.Mkfifo(pipe, 0o600))
	writer, err := Destination{Path: busy}.open()
	testkit.Check(t, err)
	for to, want := range map[Destination]error{
		{Path: file(t, []byte("precious"))}:   block.ErrExists,
		{Path: dir, Overwrite: true}:          block.ErrInvalid,
		{Path: pipe, Overwrite: true}:         block.ErrInvalid,
		{Path: "-"}:                           block.ErrInvalid,
		{Path: filepath.Join(dir, "no", "x")}: block.ErrNotFound,
		{Path: busy}:                          block.ErrInUse,
	} {
		if _, err := to.open(); !errors.Is(err, want) {
			t.Errorf("%v: got %v, want %v", to, err, want)
		}
	}
	_, err = writer.prepare(t.Context(), "a", 4096, nil)
	testkit.Check(t, errors.Join(err, writer.checkpoint(4096), os.WriteFile(busy, []byte("precious"), 0o600)))
	if err := writer.commit(); !errors.Is(err, block.ErrExists) {
		t.Errorf("a file that appeared meanwhile: %v", err)
	}
	writer.release()
}

func TestBadInputs(t *testing.T) {
	dir := t.TempDir()
	pipe := filepath.Join(dir, "pipe")
	testkit.Check(t, unix.Mkfifo(pipe, 0o600))
	qcow2 := file(t, []byte("QFI\xfb\x00\x00\x00\x03"))
	for path, want := range map[string]error{
		dir: block.ErrInvalid, pipe: block.ErrInvalid, file(t, nil): block.ErrInvalid, filepath.Join(dir, "absent"): block.ErrNotFound,
		qcow2: block.ErrFormat, file(t, []byte("\x1f\x8b\x08")): block.ErrCorrupt,
	} {
		if _, err := OpenInput(t.Context(), path, false); !errors.Is(err, want) {
			t.Errorf("%s: got %v, want %v", path, err, want)
		}
	}
	if size := input(t, qcow2).size; size != block.SizeQuantum {
		t.Errorf("as a raw image it has %d bytes", size)
	}
}

func TestModifiedFileIsOtherContent(t *testing.T) {
	path := file(t, make([]byte, 8192))
	before := input(t, path)
	if again := input(t, path); again.origin != before.origin || before.checkUnchanged() != nil {
		t.Fatalf("an unchanged file is %q and %q", before.origin, again.origin)
	}
	testkit.Check(t, os.Chtimes(path, time.Time{}, before.opened.ModTime().Add(time.Millisecond)))
	if after := input(t, path); after.origin == before.origin || !errors.Is(before.checkUnchanged(), block.ErrPrecondition) {
		t.Errorf("the modification of %q goes unnoticed", after.origin)
	}
	testkit.Check(t, os.Truncate(path, 100))
	if err := before.ReadAt(t.Context(), make([]byte, 4096), 0); !errors.Is(err, block.ErrPrecondition) {
		t.Errorf("reading a truncated file: %v", err)
	}
}

func FuzzRecord(f *testing.F) {
	f.Add(encodeRecord("a", 8192, 4096))
	f.Add(encodeRecord("a", 8192, -1))
	f.Add(encodeRecord("b", 8192, 4096))
	f.Fuzz(func(t *testing.T, record []byte) {
		if at := decodeRecord(record, "a", 8192); at < 0 || at > 8192 || at > 0 && !bytes.Equal(record, encodeRecord("a", 8192, at)) {
			t.Errorf("it yields offset %d", at)
		}
	})
}

func FuzzForeignFormat(f *testing.F) {
	f.Add([]byte("QFI\xfb"))
	f.Add([]byte("BZh91AY&SY"))
	f.Fuzz(func(t *testing.T, head []byte) {
		if name := foreignFormat(head); name != "" && foreignFormat(append(head, 0)) == "" {
			t.Errorf("%s is not recognised in a longer file", name)
		}
	})
}

func TestFailureTextFitsTheMetadata(t *testing.T) {
	text := metadata.FailureText("a\nb" + strings.Repeat("é", metadata.MaxLoadFailure))
	if len(text) > metadata.MaxLoadFailure || !utf8.ValidString(text) || !strings.HasPrefix(text, "a bé") {
		t.Errorf("got %q", text)
	}
}
