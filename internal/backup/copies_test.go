package backup

import (
	"bytes"
	"context"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"golang.org/x/sync/semaphore"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// decayed serves an object with damage that its listed version does not show.
type decayed struct {
	store
	key string
}

func (s decayed) get(ctx context.Context, key string, limit int) ([]byte, error) {
	if key == s.key {
		return []byte("rot"), nil
	}
	return s.store.get(ctx, key, limit)
}

func TestSummaryRepairsAManifest(t *testing.T) {
	g := newRig(t, nil)
	backups := []Backup{g.create(0), g.create(1)} // the newer one has no version in the summary
	for n, b := range backups {
		key := idOf(b).record(manifestRecord)
		for _, damage := range []func(*memory){func(m *memory) { flip(m, key) }, func(m *memory) { delete(m.objects, key) }} {
			g := g.fork()
			damage(g.memory)
			expectContent(t, g.process(full(nil)), b.ID, history()[n])
			g.check(b.ID)
			g.dropSummary(idOf(b))
			g.check(b.ID)
		}
		r := g.fork().process(nil)
		r.store = decayed{r.store, key}
		expectContent(t, r, b.ID, history()[n])
	}
}

func TestSummaryRevivesNoDeletedBackup(t *testing.T) {
	g := newRig(t, nil)
	first := g.create(0)
	g.create(1)
	g.delete(first.ID)
	_, err := g.process(nil).Get(t.Context(), first.ID)
	if expectError(t, err, block.ErrNotFound); len(g.keys(idOf(first).record(""))) > 0 {
		t.Errorf("the records are %v", g.keys(recordRoot))
	}
}

func (g *rig) open(h hook, secret []byte, id string) (*Repository, error) {
	return open(g.t.Context(), memoryStore{g.memory, h}, secret, id)
}

func TestCopyRepairsTheConfiguration(t *testing.T) {
	for _, secret := range [][]byte{nil, []byte(testSecret)} {
		g := newRig(t, secret)
		b, id, intact := g.create(0), g.template.id, g.objects[configKey]
		otherID := bytes.Clone(intact)
		at := bytes.Index(intact, []byte(`"nonce":"`)) + 12
		otherID[at] = "AB"[otherID[at]&1]
		for name, c := range map[string]struct {
			stored []byte
			id     string
		}{"missing": {}, "cut": {intact[:20], ""}, "empty": {[]byte{}, id}, "with another id": {otherID, id}} {
			g := g.fork()
			if g.objects[configKey] = c.stored; c.stored == nil {
				delete(g.objects, configKey)
			}
			readOnly := testkit.Must(g.open(full(nil), secret, c.id))
			expectContent(t, readOnly, b.ID, history()[0])
			testkit.Check(t, readOnly.checkConfig(t.Context()))
			testkit.Check(t, initialize(t.Context(), memoryStore{memory: g.memory}, secret, 4, newestFormat))
			if r := testkit.Must(g.open(nil, secret, c.id)); r.ID() != id || readOnly.ID() != id || !bytes.Equal(g.objects[configKey], intact) {
				t.Errorf("%s: the configuration is %s", name, g.objects[configKey])
			}
			g.objects[configKey] = newRig(t, nil).objects[configKey]
			expectError(t, readOnly.checkConfig(t.Context()), block.ErrPrecondition)
		}
	}
}

func TestCopyReplacesNothingElse(t *testing.T) {
	g, other, encrypted := newRig(t, nil), newRig(t, nil), newRig(t, []byte(testSecret))
	g.create(0)
	other.create(0)
	encrypted.create(0)
	id, key, newer := g.template.id, g.keys(copyRoot)[0], []byte(`{"format":3}`)
	recordsFail := func(verb, key string, apply func()) error {
		if verb == "get" && strings.HasPrefix(key, recordRoot) {
			return errInjected
		}
		apply()
		return nil
	}
	for name, c := range map[string]struct {
		in      *rig
		changes map[string][]byte // nil removes
		hook    hook
		want    error
	}{
		"a newer format":                 {in: g, changes: map[string][]byte{configKey: newer}, want: block.ErrFormat},
		"a lost one of a newer format":   {in: g, changes: map[string][]byte{configKey: nil, copyRoot + "0.json": newer}, want: block.ErrFormat},
		"another repository":             {in: other, changes: map[string][]byte{key: g.objects[key]}},
		"another one without a copy":     {in: other, changes: map[string][]byte{key: g.objects[key], other.keys(copyRoot)[0]: nil}},
		"a lost one of other backups":    {in: encrypted, changes: map[string][]byte{key: g.objects[key], configKey: nil}, want: block.ErrCorrupt},
		"an emptied bucket":              {in: other, changes: map[string][]byte{configKey: nil, recordRoot: nil}, want: block.ErrNotFound},
		"a copy with another name":       {in: g, changes: map[string][]byte{configKey: nil, key: nil, copyRoot + "0.json": g.objects[key]}, want: block.ErrCorrupt},
		"a lost one, during some outage": {g, map[string][]byte{configKey: nil}, recordsFail, errInjected},
	} {
		g := c.in.fork()
		for changed, data := range c.changes {
			if maps.DeleteFunc(g.objects, func(key string, _ []byte) bool { return strings.HasPrefix(key, changed) }); data != nil {
				g.objects[changed] = data
			}
		}
		before := g.objects[configKey]
		t.Log(name)
		_, err := g.open(c.hook, nil, id)
		if expectError(t, err, c.want); !bytes.Equal(g.objects[configKey], before) {
			t.Errorf("the configuration became %s", g.objects[configKey])
		}
	}
}

func TestUpgradeRenewsTheCopy(t *testing.T) {
	g := newFirstRig(t, nil)
	g.create(0)
	testkit.Must(g.process(nil).Upgrade(t.Context(), nil))
	delete(g.objects, configKey)
	if r := testkit.Must(g.open(nil, nil, g.template.id)); !r.linked {
		t.Errorf("the configuration is %s", r.config)
	}
}

func TestExpiryByAgeLeavesAYoungerFullBackup(t *testing.T) {
	secret := []byte(testSecret)
	g := newRig(t, secret)
	g.create(0)
	var young []string
	b := testkit.Must(g.process(func(verb, key string, apply func()) error {
		if apply(); verb == "put" {
			young = append(young, key)
		}
		return nil
	}).Create(t.Context(), snapshotOf(1), sourceOf(1), CreateOptions{Full: true}))
	maps.DeleteFunc(g.objects, func(key string, _ []byte) bool { return !slices.Contains(young, key) })
	expectContent(t, testkit.Must(g.open(nil, secret, "")), b.ID, history()[1])
}

// Some file systems give a directory another inode number whenever the kernel forgets it.
func TestDirectoryIsKnownByItsConfiguration(t *testing.T) {
	top := t.TempDir()
	root, old := filepath.Join(top, "share"), filepath.Join(top, "old")
	r := testkit.Must(OpenOrCreate(t.Context(), Target{URL: root}))
	r.workers, r.budget = 1, semaphore.NewWeighted(0) // no request may run while the test replaces the directory
	b, err := r.Create(t.Context(), snapshotOf(0), sourceOf(0), CreateOptions{Progress: func(p Progress) error {
		if p.Offset == testSize && p.Data > 0 && !IsRepository(old) {
			testkit.Check(t, os.Rename(root, old))
			testkit.Check(t, os.CopyFS(root, os.DirFS(old)))
		}
		return nil
	}})
	testkit.Check(t, err)
	expectContent(t, r, b.ID, history()[0])

	testkit.Check(t, os.RemoveAll(root))
	testkit.Must(OpenOrCreate(t.Context(), Target{URL: root}))
	_, err = create(r, 1)
	if expectError(t, err, block.ErrUnavailable, "replaced"); !IsRepository(old) {
		t.Error("the directory has kept its number")
	}
}

// A start record is older than the rest of its backup.
func TestExpiryOfAllStartRecordsLeavesTheRepository(t *testing.T) {
	g := newRig(t, nil)
	g.create(0)
	maps.DeleteFunc(g.objects, func(key string, _ []byte) bool { return key == configKey || strings.HasSuffix(key, startRecord) })
	if r := testkit.Must(g.open(nil, nil, g.template.id)); r.ID() != g.template.id {
		t.Errorf("the repository has the id %s", r.ID())
	}
}

// A process may write one more record after the store was emptied.
func TestEmptiedStoreWithALateRecordHasNoRepository(t *testing.T) {
	secret := []byte(testSecret)
	for _, kind := range []string{startRecord, manifestRecord} {
		g := newRig(t, secret)
		late := idOf(g.create(0)).record(kind)
		maps.DeleteFunc(g.objects, func(key string, _ []byte) bool { return key != late })
		_, err := g.open(nil, secret, g.template.id)
		expectError(t, err, block.ErrNotFound)
	}
}
