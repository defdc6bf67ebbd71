package backup

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"golang.org/x/sync/errgroup"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// checkStore tests the contract of a store.
func checkStore(t *testing.T, s store) {
	ctx := t.Context()
	_, err := s.get(ctx, "a/b/one", 9)
	if !isMissing(err) {
		t.Fatalf("reading a missing object: %v", err)
	}
	testkit.Check(t, s.putNew(ctx, "a/b/one", []byte("first")))
	testkit.Check(t, s.put(ctx, "a/b/one", []byte("second")))
	testkit.Check(t, s.putNew(ctx, "a/b/one", []byte("third")))
	testkit.Check(t, s.put(ctx, "a/two", nil))
	testkit.Check(t, s.put(ctx, "ab/three", nil))
	if data, err := s.get(ctx, "a/b/one", 6); err != nil || string(data) != "second" {
		t.Fatalf("read %q, %v", data, err)
	}
	_, err = s.get(ctx, "a/b/one", 5)
	expectError(t, err, block.ErrCorrupt, "a/b/one", "larger")
	got := listAll(t, s, "a/")
	if len(got) != 2 || !slices.Equal(got, []object{{"a/b/one", 6, got[0].version, false}, {"a/two", 0, got[1].version, false}}) {
		t.Fatalf("listed %v", got)
	}
	testkit.Check(t, s.put(ctx, "a/two", []byte("x")))
	if again := listAll(t, s, "a/"); again[0] != got[0] || again[1].version == got[1].version {
		t.Fatalf("after a write, the listing %v became %v", got, again)
	}
	for _, key := range []string{"a/b/one", "a/b/one", "a/two", "ab/three"} {
		testkit.Check(t, s.remove(ctx, key))
	}
	if got := listAll(t, s, "a/"); len(got) > 0 {
		t.Fatalf("listed %v", got)
	}

	canceled, cancel := context.WithCancel(ctx)
	cancel()
	err = nil
	for _, err = range s.list(canceled, "a/") {
		break
	}
	expectError(t, err, context.Canceled) // and not an empty listing
}

func listAll(t *testing.T, s store, prefix string) []object {
	t.Helper()
	var all []object
	for o, err := range s.list(t.Context(), prefix) {
		testkit.Check(t, err)
		all = append(all, o)
	}
	slices.SortFunc(all, func(a, b object) int { return strings.Compare(a.key, b.key) })
	return all
}

func TestDirectoryStore(t *testing.T) {
	d, err := openDir(t.Context(), t.TempDir(), false, false)
	testkit.Check(t, err)
	checkStore(t, d)
	for i := range listPage + 1 {
		testkit.Check(t, os.WriteFile(d.path(fmt.Sprint("a/", i)), nil, 0o600))
	}
	if got := len(listAll(t, d, "a/")); got != listPage+1 {
		t.Fatalf("listed %d files", got)
	}
}

func TestDirectoryRepository(t *testing.T) {
	target := Target{URL: t.TempDir(), Init: true}
	r, err := OpenOrCreate(t.Context(), target)
	testkit.Check(t, err)
	first, err := create(r, 0)
	testkit.Check(t, err)
	second, err := create(r, 2)
	testkit.Check(t, err)
	// A killed write leaves a temporary file.
	testkit.Check(t, os.WriteFile(filepath.Join(target.URL, listAll(t, r.store, dataRoot)[0].key+"~123"), nil, 0o600))

	moved := Target{URL: filepath.Join(t.TempDir(), "moved")}
	testkit.Check(t, os.Rename(target.URL, moved.URL))
	testkit.Check(t, os.Mkdir(target.URL, 0o700)) // as after an unmount
	_, err = r.List(t.Context(), "")
	expectError(t, err, block.ErrUnavailable, "unmounted")
	_, err = r.Verify(t.Context(), first.ID, nil)
	expectError(t, err, block.ErrUnavailable, "unmounted")
	expectError(t, r.store.put(t.Context(), "a/b", nil), block.ErrUnavailable, "unmounted")

	again, err := Open(t.Context(), moved)
	if testkit.Check(t, err); again.ID() != r.ID() || r.ID() == newRig(t, nil).template.ID() {
		t.Fatalf("repository %s reopened as %s", r.ID(), again.ID())
	}
	_, err = again.Delete(t.Context(), first.ID, nil)
	testkit.Check(t, err)
	expectContent(t, again, second.ID, history()[2])
	_, err = again.Delete(t.Context(), second.ID, nil)
	testkit.Check(t, err)
	if left, err := filepath.Glob(moved.URL + "/*/*"); err != nil || len(left) != 1 || !strings.Contains(left[0], copyRoot) {
		t.Fatalf("files remain: %v, %v", left, err)
	}
}

// Deletions remove empty directories and temporary files while backups write into them.
func TestConcurrentUseOfADirectory(t *testing.T) {
	t.Parallel()
	target := Target{URL: t.TempDir(), Init: true}
	var processes errgroup.Group
	for n := range 3 {
		processes.Go(func() error {
			r, err := OpenOrCreate(t.Context(), target)
			if err != nil {
				return err
			}
			for range 3 {
				b, err := create(r, n)
				if err == nil {
					_, err = r.Verify(t.Context(), b.ID, nil)
				}
				if err == nil {
					_, err = r.Delete(t.Context(), b.ID, nil)
				}
				if err != nil {
					return err
				}
			}
			return nil
		})
	}
	testkit.Check(t, processes.Wait())
}

func TestOnlyInitMakesTheParentsOfARepository(t *testing.T) {
	top := t.TempDir()
	_, err := OpenOrCreate(t.Context(), Target{URL: top + "/a/b"})
	expectError(t, err, block.ErrPrecondition, "--init")
	for _, dir := range []string{top, top + "/gabion", top + "/a/b"} {
		_, err = Open(t.Context(), Target{URL: dir, Init: true})
		expectError(t, err, block.ErrNotFound, "mounted")
	}
	if entries, err := os.ReadDir(top); err != nil || len(entries) > 0 {
		t.Fatalf("the directory holds %v, %v", entries, err)
	}
	for _, target := range []Target{{URL: top + "/a/b", Init: true}, {URL: top + "/a/b"}, {URL: top + "/new"}} {
		testkit.Must(OpenOrCreate(t.Context(), target))
	}
	_, err = OpenOrCreate(t.Context(), Target{URL: writeFile(t, "")})
	expectError(t, err, block.ErrInvalid, "not a directory")
}
