package backup

import (
	"context"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/atomicfile"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

func TestHungDirectoryHoldsFewThreadsAndNoCaller(t *testing.T) {
	root := t.TempDir()
	d, err := openDir(t.Context(), root, false, false)
	testkit.Check(t, err)
	testkit.Check(t, syscall.Mkfifo(d.path("pipe"), 0o600)) // opening it blocks
	d.gate.timeout = time.Millisecond
	for len(d.gate.slots) < maxDirCalls {
		_, err := d.get(t.Context(), "pipe", 1)
		expectError(t, err, block.ErrUnavailable, root, "not answered")
	}
	expectError(t, d.put(t.Context(), "a", nil), block.ErrUnavailable, root)
	expectError(t, d.remove(t.Context(), "a"), block.ErrUnavailable, root)
	for _, err = range d.list(t.Context(), "a/") {
		break
	}
	expectError(t, err, block.ErrUnavailable, root)

	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Millisecond)
	defer cancel()
	_, err = Open(ctx, Target{URL: root}) // it shares the slots
	expectError(t, err, context.DeadlineExceeded, root)
	_, err = OpenOrCreate(t.Context(), Target{URL: t.TempDir(), Init: true})
	testkit.Check(t, err)

	writer, err := os.OpenFile(d.path("pipe"), os.O_RDWR, 0)
	testkit.Check(t, err)
	defer writer.Close()
	_, err = OpenOrCreate(t.Context(), Target{URL: root})
	testkit.Check(t, err)
}

func TestShareThatShowsNothingIsUnavailable(t *testing.T) {
	root, aside := t.TempDir(), t.TempDir()
	r, err := OpenOrCreate(t.Context(), Target{URL: root, Init: true})
	testkit.Check(t, err)
	b, err := create(r, 0)
	testkit.Check(t, err)
	for _, name := range []string{configKey, "backups", "data"} {
		testkit.Check(t, os.Rename(filepath.Join(root, name), filepath.Join(aside, name)))
	}
	_, err = r.List(t.Context(), "")
	expectError(t, err, block.ErrUnavailable, root)
	_, err = r.Delete(t.Context(), b.ID, nil)
	expectError(t, err, block.ErrUnavailable, root)
	_, err = create(r, 1)
	expectError(t, err, block.ErrUnavailable, root)
}

func TestFilesAreForThoseWhoMayWriteToTheRoot(t *testing.T) {
	uid, gid := os.Getuid(), os.Getgid()
	if uid == 0 {
		uid, gid = 1234, 5678
	}
	for _, c := range []struct {
		below           string
		root, dir, file fs.FileMode
	}{
		{"", 0o755, 0o700, 0o600},
		{"", 0o775 | fs.ModeSetgid, 0o770 | fs.ModeSetgid, 0o640},
		{"", 0o777, 0o700, 0o600},
		{"", 0o777 | fs.ModeSticky, 0o700, 0o600},
		{"new/repository", 0o770, 0o770, 0o640},
	} {
		root := t.TempDir()
		testkit.Check(t, os.Chown(root, uid, gid))
		testkit.Check(t, os.Chmod(root, c.root))
		r, err := OpenOrCreate(t.Context(), Target{URL: filepath.Join(root, c.below), Init: true})
		testkit.Check(t, err)
		_, err = create(r, 0)
		testkit.Check(t, err)
		testkit.Check(t, filepath.Walk(root, func(name string, info fs.FileInfo, err error) error {
			if err != nil || name == root {
				return err
			}
			stat := info.Sys().(*syscall.Stat_t)
			if info.Mode() != c.file && info.Mode() != c.dir|fs.ModeDir || int(stat.Uid) != uid || int(stat.Gid) != gid {
				t.Errorf("below %v, %s has %v %d:%d", c.root, name, info.Mode(), stat.Uid, stat.Gid)
			}
			return nil
		}))
	}
}

func TestNewRepositoryInAPublicPlaceIsPrivate(t *testing.T) {
	public := t.TempDir()
	testkit.Check(t, os.Chmod(public, 0o777|fs.ModeSticky))
	d, err := openDir(t.Context(), public+"/backups", true, true)
	testkit.Check(t, err)
	if mode := testkit.Must(os.Stat(d.root)).Mode(); mode.Perm() != 0o700 {
		t.Errorf("it has mode %v", mode)
	}
}

func TestLinksDoNotLeadChangesOutOfTheRepository(t *testing.T) {
	g := groupOf("volume")
	for _, link := range []string{g.markers(), g.data(), g.records(), dataRoot} {
		root, outside := t.TempDir(), t.TempDir()
		r, err := OpenOrCreate(t.Context(), Target{URL: root, Init: true})
		testkit.Check(t, err)
		files := []string{strings.Repeat("a", 32), "notes.txt"}
		for _, name := range files {
			testkit.Check(t, os.WriteFile(filepath.Join(outside, name), nil, 0o600))
		}
		at := filepath.Join(root, link)
		testkit.Check(t, os.MkdirAll(filepath.Dir(at), 0o700))
		testkit.Check(t, os.Symlink(outside, at))
		_, err = create(r, 0)
		removal := r.store.remove(t.Context(), link+files[0])
		if entries := testkit.Must(os.ReadDir(outside)); len(entries) != len(files) || entries[0].Name() != files[0] {
			t.Errorf("a link at %s leaves %v outside", link, entries)
			continue
		}
		expectError(t, err, block.ErrInvalid, "symbolic link")
		expectError(t, removal, block.ErrInvalid, "symbolic link")
	}
}

func TestPathOfARepositoryMayBeALink(t *testing.T) {
	link := filepath.Join(t.TempDir(), "link")
	testkit.Check(t, os.Symlink(t.TempDir(), link))
	for _, url := range []string{link + "/new", link} {
		r, err := OpenOrCreate(t.Context(), Target{URL: url, Init: true})
		testkit.Check(t, err)
		_, err = r.Delete(t.Context(), testkit.Must(create(r, 0)).ID, nil)
		testkit.Check(t, err)
	}
}

func TestAbandonedWriteIsNotPublished(t *testing.T) {
	d, err := openDir(t.Context(), t.TempDir(), false, false)
	testkit.Check(t, err)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	expectError(t, d.writeOnce(ctx, configKey, nil, publishNew), context.Canceled)
	if left := listAll(t, d, ""); len(left) > 0 {
		t.Errorf("it left %v", left)
	}
}

func TestRenameWithoutHardLinksKeepsTheConfiguration(t *testing.T) {
	d, err := openDir(t.Context(), t.TempDir(), false, false)
	testkit.Check(t, err)
	testkit.Check(t, d.writeOnce(t.Context(), configKey, []byte("first"), atomicfile.RenameNewIn))
	expectError(t, d.writeOnce(t.Context(), configKey, []byte("late"), atomicfile.RenameNewIn), fs.ErrExist)
	if got := testkit.Must(d.get(t.Context(), configKey, 9)); string(got) != "first" {
		t.Errorf("the configuration is %q", got)
	}
}
