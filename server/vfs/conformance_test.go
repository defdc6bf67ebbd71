package vfs_test

import (
	"bytes"
	"errors"
	"io"
	"path/filepath"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
	"github.com/gabion-storage/gabion/server/vfs"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// TestConformance holds every implementation to the same contract.
func TestConformance(t *testing.T) {
	for name, start := range map[string]func(t *testing.T) vfs.Dir{
		"os": func(t *testing.T) vfs.Dir { return openDir(t, vfs.OS{}, t.TempDir()) },
		"xfs": func(t *testing.T) vfs.Dir {
			_, point := loopdisk.MountTemp(t, "xfs")
			return openDir(t, vfs.OS{}, point)
		},
		"mem": func(t *testing.T) vfs.Dir { return openDir(t, vfstest.NewMem(), "/") },
		"injected": func(t *testing.T) vfs.Dir {
			return openDir(t, vfstest.Inject(vfstest.NewMem(), new(vfstest.Rules).Hook), "/")
		},
	} {
		t.Run(name, func(t *testing.T) {
			for what, test := range conformance {
				t.Run(what, func(t *testing.T) { test(t, start(t)) })
			}
		})
	}
}

var conformance = map[string]func(*testing.T, vfs.Dir){
	"names":       testNames,
	"files":       testFiles,
	"directories": testDirectories,
	"holes":       testHoles,
	"clone":       testClone,
	"try":         testTry,
	"post":        testPost,
	"replace":     testReplace,
	"lock":        testLock,
	"identity":    testIdentity,
}

func openDir(t *testing.T, fs vfs.FS, path string) vfs.Dir {
	t.Helper()
	d, err := fs.OpenDir(path)
	testkit.Check(t, err)
	t.Cleanup(func() { _ = d.Close() })
	return d
}

func openFile(t *testing.T, d vfs.Dir, name string, flag vfs.Flag) vfs.File {
	t.Helper()
	f, err := d.Open(name, flag)
	testkit.Check(t, err)
	t.Cleanup(func() { _ = f.Close() })
	return f
}

func want(t *testing.T, err, target error) {
	t.Helper()
	if !errors.Is(err, target) {
		t.Fatalf("got error %v, want %v", err, target)
	}
}

func testNames(t *testing.T, d vfs.Dir) {
	for _, name := range []string{"", ".", "..", "a/b", "/etc", "a\x00b", string(make([]byte, 300))} {
		_, err := d.Open(name, vfs.Create)
		want(t, err, block.ErrInvalid)
		want(t, d.Mkdir(name), block.ErrInvalid)
		want(t, d.Unlink(name), block.ErrInvalid)
		_, err = d.Stat(name)
		want(t, err, block.ErrInvalid)
		_, err = d.OpenDir(name)
		want(t, err, block.ErrInvalid)
		want(t, d.Rename("x", d, name), block.ErrInvalid)
	}
}

func testFiles(t *testing.T, d vfs.Dir) {
	_, err := d.Open("f", 0)
	want(t, err, block.ErrNotFound)
	f := openFile(t, d, "f", vfs.Create|vfs.Exclusive)
	_, err = d.Open("f", vfs.Create|vfs.Exclusive)
	want(t, err, block.ErrExists)

	n, err := f.WriteAt([]byte("hello"), 4094)
	testkit.Check(t, err)
	if n != 5 {
		t.Fatalf("wrote %d", n)
	}
	p := make([]byte, 10)
	n, err = f.ReadAt(p, 4092)
	if n != 7 || err != io.EOF || string(p[:n]) != "\x00\x00hello" {
		t.Fatalf("read %d %q %v", n, p[:n], err)
	}
	testkit.Check(t, f.Truncate(100))
	testkit.Check(t, f.Truncate(8192))
	info, err := f.Stat()
	testkit.Check(t, err)
	if info.Size != 8192 || info.Links != 1 || info.Dir {
		t.Fatalf("stat %+v", info)
	}
	n, err = f.ReadAt(p, 4092)
	if n != 10 || err != nil || !bytes.Equal(p, make([]byte, 10)) {
		t.Fatalf("after shrinking and growing: %d %q %v", n, p, err)
	}
	testkit.Check(t, f.Datasync())
	testkit.Check(t, f.Sync())
	testkit.Check(t, d.Unlink("f"))
	if info, err = f.Stat(); err != nil || info.Links != 0 {
		t.Fatalf("an unlinked open file has %d links, %v", info.Links, err)
	}
	want(t, d.Unlink("f"), block.ErrNotFound)
}

func testDirectories(t *testing.T, d vfs.Dir) {
	testkit.Check(t, d.Mkdir("b"))
	want(t, d.Mkdir("b"), block.ErrExists)
	b, err := d.OpenDir("b")
	testkit.Check(t, err)
	defer b.Close()
	openFile(t, b, "f", vfs.Create)
	_, err = d.OpenDir("nothing")
	want(t, err, block.ErrNotFound)
	want(t, d.Rmdir("b"), block.ErrExists)
	openFile(t, d, "a", vfs.Create)
	testkit.Check(t, b.Rename("f", d, "c"))
	want(t, b.Rename("f", d, "c"), block.ErrNotFound)
	list, err := d.ReadDir()
	testkit.Check(t, err)
	if len(list) != 3 || list[0] != (vfs.Entry{Name: "a"}) || list[1] != (vfs.Entry{Name: "b", Dir: true}) || list[2].Name != "c" {
		t.Fatalf("listed %v", list)
	}
	testkit.Check(t, d.Rename("a", d, "c"))
	testkit.Check(t, d.Rmdir("b"))
	testkit.Check(t, d.Sync())
	_, err = d.Stat("a")
	want(t, err, block.ErrNotFound)
	_, err = d.Open("c", vfs.ReadOnly)
	testkit.Check(t, err)
}

func testHoles(t *testing.T, d vfs.Dir) {
	f := openFile(t, d, "f", vfs.Create)
	testkit.Check(t, f.Truncate(1<<40))
	if _, err := f.SeekData(0); err != io.EOF {
		t.Fatalf("an empty file has data: %v", err)
	}
	data := bytes.Repeat([]byte{7}, 64<<10)
	_, err := f.WriteAt(data, 1<<20)
	testkit.Check(t, err)
	seeks := func(from, data, hole int64) {
		t.Helper()
		if at, err := f.SeekData(from); err != nil || at != data {
			t.Fatalf("data after %d at %d, %v; want %d", from, at, err, data)
		}
		if at, err := f.SeekHole(data); err != nil || at != hole {
			t.Fatalf("hole after %d at %d, %v; want %d", data, at, err, hole)
		}
	}
	seeks(0, 1<<20, 1<<20+64<<10)
	seeks(1<<20+100, 1<<20+100, 1<<20+64<<10)

	// An unaligned punch zeroes the edges and frees the blocks between them.
	if err := f.PunchHole(1<<20+512, 32<<10); errors.Is(err, block.ErrUnsupported) {
		t.Skip("no holes here")
	} else if err != nil {
		t.Fatal(err)
	}
	clear(data[512 : 512+32<<10])
	got := make([]byte, len(data))
	_, err = f.ReadAt(got, 1<<20)
	testkit.Check(t, err)
	if !bytes.Equal(got, data) {
		t.Fatal("a punch changed something else, or not everything")
	}
	seeks(1<<20+4096, 1<<20+32<<10, 1<<20+64<<10)

	if mapped, err := f.Mapped(1<<20+4096, 32<<10); err != nil || mapped {
		t.Fatalf("a hole is mapped: %v %v", mapped, err)
	}
	testkit.Check(t, f.ZeroRange(1<<20+512, 32<<10))
	_, err = f.ReadAt(got, 1<<20)
	testkit.Check(t, err)
	if !bytes.Equal(got, data) {
		t.Fatal("zeroing changed something else")
	}
	if mapped, err := f.Mapped(1<<20, 64<<10); err != nil || !mapped {
		t.Fatalf("a zeroed range is not mapped: %v %v", mapped, err)
	}
	info, err := f.Stat()
	testkit.Check(t, err)
	if info.Allocated < 64<<10 || info.Allocated > 256<<10 || info.Size != 1<<40 {
		t.Fatalf("stat %+v", info)
	}
}

// A clone has the source's content, takes no space, and is independent of the source.
func testClone(t *testing.T, d vfs.Dir) {
	const K = 1 << 10
	src, f := openFile(t, d, "src", vfs.Create), openFile(t, d, "f", vfs.Create)
	_, err := src.WriteAt(bytes.Repeat([]byte{1}, 100*K), 0)
	testkit.Check(t, err)
	testkit.Check(t, src.Truncate(200*K))
	testkit.Check(t, f.Truncate(300*K))
	_, err = f.WriteAt(bytes.Repeat([]byte{2}, 300*K), 0)
	testkit.Check(t, err)
	if err := f.CloneRange(src, 64*K, 64*K, 64*K); errors.Is(err, block.ErrUnsupported) {
		t.Skip("no reflink here")
	} else if err != nil {
		t.Fatal(err)
	}
	want(t, f.CloneRange(src, 64*K, 64*K, 0), block.ErrInvalid)
	want(t, f.CloneRange(src, 100*K, 100*K, 101*K), block.ErrInvalid)
	for _, of := range []vfs.File{src, f} {
		if mapped, err := of.Mapped(64*K, 4*K); err != nil || mapped {
			t.Fatalf("a shared range is said to need no space: %v %v", mapped, err)
		}
	}
	_, err = src.WriteAt(bytes.Repeat([]byte{3}, 4*K), 64*K)
	testkit.Check(t, err)
	testkit.Check(t, src.PunchHole(68*K, 8*K))
	if mapped, err := src.Mapped(64*K, 4*K); err != nil || !mapped {
		t.Fatalf("after a write the range is still shared: %v %v", mapped, err)
	}
	p := make([]byte, 300*K)
	_, err = f.ReadAt(p, 0)
	testkit.Check(t, err)
	for _, part := range []struct {
		from, to int
		b        byte
	}{{0, 64, 2}, {64, 100, 1}, {100, 128, 0}, {128, 300, 2}} {
		if p := p[part.from*K : part.to*K]; bytes.Count(p, []byte{part.b}) != len(p) {
			t.Errorf("from %d to %d KiB it is not all %d", part.from, part.to, part.b)
		}
	}
}

func testTry(t *testing.T, d vfs.Dir) {
	f := openFile(t, d, "f", vfs.Create)
	data := bytes.Repeat([]byte{1, 2, 3, 4}, 1024)
	_, err := f.WriteAt(data, 0)
	testkit.Check(t, err)
	got := make([]byte, 4096)
	n, err := f.TryReadAt(got, 0)
	switch {
	case errors.Is(err, vfs.ErrWouldBlock), errors.Is(err, block.ErrUnsupported):
	case err != nil || !bytes.Equal(got[:n], data[:n]):
		t.Fatalf("tried to read: %d %v", n, err)
	}
}

func testReplace(t *testing.T, d vfs.Dir) {
	for _, content := range []string{"one", "a longer second", ""} {
		testkit.Check(t, vfs.Replace(d, "f", []byte(content)))
		p, err := vfs.ReadFile(d, "f", 100)
		testkit.Check(t, err)
		if string(p) != content {
			t.Fatalf("read %q", p)
		}
	}
	testkit.Check(t, vfs.Replace(d, "f", make([]byte, 101)))
	_, err := vfs.ReadFile(d, "f", 100)
	want(t, err, block.ErrTooLarge)
	// Leftovers of an interrupted Replace do no harm.
	openFile(t, d, "f"+vfs.NewSuffix, vfs.Create)
	testkit.Check(t, vfs.Replace(d, "f", nil))
	list, err := d.ReadDir()
	testkit.Check(t, err)
	if len(list) != 1 {
		t.Fatalf("left behind: %v", list)
	}
}

func testLock(t *testing.T, d vfs.Dir) {
	testkit.Check(t, d.Mkdir("locked"))
	a, err := d.OpenDir("locked")
	testkit.Check(t, err)
	b, err := d.OpenDir("locked")
	testkit.Check(t, err)
	testkit.Check(t, a.Lock())
	want(t, b.Lock(), block.ErrInUse)
	testkit.Check(t, a.Close())
	testkit.Check(t, b.Lock())
	testkit.Check(t, b.Close())
}

func testIdentity(t *testing.T, d vfs.Dir) {
	testkit.Check(t, d.Mkdir("sub"))
	sub, err := d.OpenDir("sub")
	testkit.Check(t, err)
	defer sub.Close()
	one, err := sub.Identity()
	testkit.Check(t, err)
	info, err := d.Stat("sub")
	testkit.Check(t, err)
	two, err := d.Identity()
	testkit.Check(t, err)
	if one.Inode != info.Inode || one.Inode == two.Inode || one.Mount == "" || one.Mount != two.Mount || one.Type == "" {
		t.Fatalf("identities %+v and %+v, stat %+v", one, two, info)
	}
	if s, err := d.Space(); err != nil || s.Available <= 0 || s.Capacity < s.Available {
		t.Fatalf("space %+v, %v", s, err)
	}
}

// TestNoAllocation keeps the hot path free of garbage.
func TestNoAllocation(t *testing.T) {
	d := openDir(t, vfs.OS{}, filepath.Clean(t.TempDir()))
	f := openFile(t, d, "f", vfs.Create)
	p := make([]byte, 4096)
	if n := testing.AllocsPerRun(100, func() {
		_, _ = f.WriteAt(p, 0)
		_, _ = f.ReadAt(p, 0)
		_, _ = f.TryReadAt(p, 0)
	}); n != 0 {
		t.Fatalf("%v allocations in three operations", n)
	}
}

// told is a completion that can be waited for.
type told chan error

func (c told) Complete(err error) { c <- err }
func (c told) Settle()            { close(c) }

// A posted operation either completes or is reported as not performed.
func testPost(t *testing.T, d vfs.Dir) {
	f, err := d.Open("f", vfs.Create|vfs.Direct)
	if errors.Is(err, block.ErrUnsupported) {
		t.Skip(err)
	}
	testkit.Check(t, err)
	t.Cleanup(func() { _ = f.Close() })
	const blocks = 32
	content := func(i int) []byte {
		p := vfs.AlignedBuffer(vfs.DirectAlign)
		for k := range p {
			p[k] = byte(i + 1)
		}
		return p
	}
	for i := range blocks / 2 {
		_, err := f.WriteAt(content(0), int64(i)*vfs.DirectAlign)
		testkit.Check(t, err)
	}
	testkit.Check(t, f.Truncate(blocks*vfs.DirectAlign)) // the other half is a hole, for which new blocks are needed
	posted := 0
	outcomes := make([]told, blocks)
	for i := range outcomes {
		outcomes[i] = make(told, 1)
		if !f.PostWrite(content(i), int64(i)*vfs.DirectAlign, outcomes[i]) {
			outcomes[i] = nil
		}
	}
	f.Submit(false)
	for i, c := range outcomes {
		err := vfs.ErrWouldBlock
		if c != nil {
			err = <-c
			<-c // settled
		}
		if err == nil {
			posted++
			continue
		}
		want(t, err, vfs.ErrWouldBlock)
		_, err = f.WriteAt(content(i), int64(i)*vfs.DirectAlign)
		testkit.Check(t, err)
	}
	for i := range blocks {
		p, c := vfs.AlignedBuffer(vfs.DirectAlign), make(told, 1)
		posted := f.PostRead(p, int64(i)*vfs.DirectAlign, c)
		f.Submit(false)
		if !posted || <-c != nil {
			_, err := f.ReadAt(p, int64(i)*vfs.DirectAlign)
			testkit.Check(t, err)
		}
		if !bytes.Equal(p, content(i)) {
			t.Fatalf("block %d begins with %d", i, p[0])
		}
	}
	if !strings.HasPrefix(t.Name(), "TestConformance/xfs/") && posted < blocks-1 {
		t.Errorf("%d of %d writes were done by posting them", posted, blocks)
	}
	p, c := vfs.AlignedBuffer(vfs.DirectAlign), make(told, 1)
	if f.PostRead(p, blocks*vfs.DirectAlign, c) {
		f.Submit(false)
		want(t, <-c, vfs.ErrWouldBlock)
	}
}
