package backup

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

func flip(m *memory, key string) {
	m.objects[key] = bytes.Clone(m.objects[key])
	m.objects[key][len(m.objects[key])/2] ^= 1
}

func TestEveryDamagedObjectIsNamed(t *testing.T) {
	for _, secret := range [][]byte{nil, []byte(testSecret)} {
		g := newRig(t, secret)
		b := g.create(0)
		g.dropSummary(testkit.Must(parseID(b.ID)))
		keys := slices.Concat(g.keys(dataRoot), g.keys(recordRoot))
		for i, key := range keys {
			for name, damage := range map[string]func(*memory){
				"missing":   func(m *memory) { delete(m.objects, key) },
				"flipped":   func(m *memory) { flip(m, key) },
				"truncated": func(m *memory) { m.objects[key] = m.objects[key][:7] },
				"replaced":  func(m *memory) { m.objects[key] = m.objects[keys[(i+1)%len(keys)]] },
			} {
				g := g.fork()
				damage(g.memory)
				report, err := g.process(nil).Verify(t.Context(), b.ID, nil)
				if err == nil || !strings.Contains(err.Error(), key) {
					t.Fatalf("%s %s: Verify returned %v", name, key, err)
				}
				if strings.HasPrefix(key, dataRoot) && (report.Damaged != 1 || report.Damage[0].Object != key) {
					t.Fatalf("%s %s: the report is %+v", name, key, report)
				}
				// A restore needs only the start record's existence.
				err = g.process(nil).Restore(t.Context(), b.ID, sparse{}.sink(), RestoreOptions{})
				if strings.HasSuffix(key, startRecord) && name != "missing" {
					testkit.Check(t, err)
				} else if err == nil || !strings.Contains(err.Error(), key) {
					t.Fatalf("%s %s: Restore returned %v", name, key, err)
				}
				g.deleteAll()
			}
		}
	}
}

func TestVerifyReportsAllDamageWithItsRange(t *testing.T) {
	g := newRig(t, nil)
	b := g.create(0)
	first, last := g.chunkKey("b"), g.chunkKey("d")
	g.objects[first] = g.template.codec.seal(first, []byte("x"))
	delete(g.objects, last)
	report, err := g.process(nil).Verify(t.Context(), b.ID, nil)
	expectError(t, err, block.ErrCorrupt)
	want := []Damage{{first, chunkSize, chunkSize, "does not match the hash in its name", chunkSize}, {last, 2049 * chunkSize, 4096, "is missing", 4096}}
	if !slices.Equal(report.Damage, want) || report.Bytes != 2*chunkSize {
		t.Fatalf("got %+v", report)
	}
}

func TestNextBackupDoesNotInheritDamage(t *testing.T) {
	g := newRig(t, nil)
	first := g.create(0)
	g.create(1)
	key := g.chunkKey("a")
	for name, scenario := range map[string]func(g *rig) CreateOptions{
		"a missing chunk": func(g *rig) CreateOptions {
			delete(g.objects, key)
			return CreateOptions{}
		},
		"a corrupt chunk that Verify found in an older backup": func(g *rig) CreateOptions {
			flip(g.memory, key)
			_, err := g.process(nil).Verify(t.Context(), first.ID, nil)
			expectError(t, err, block.ErrCorrupt, key)
			g.delete(first.ID)
			return CreateOptions{}
		},
		"a corrupt chunk that nobody found": func(g *rig) CreateOptions {
			flip(g.memory, key)
			return CreateOptions{Full: true}
		},
	} {
		for _, n := range []int{1, 2} { // the same snapshot again, and a new one
			t.Log(name, n)
			g := g.fork()
			options := scenario(g)
			b, err := g.process(nil).Create(t.Context(), snapshotOf(n), sourceOf(n), options)
			testkit.Check(t, err)
			expectContent(t, g.process(nil), b.ID, history()[n])
			if next := g.create(3); next.Base != b.ID && !options.Full {
				t.Fatalf("the following backup builds on %q, not on %s", next.Base, b.ID)
			}
			g.deleteAll()
		}
	}
}

func TestDeleteKeepsWhatADamagedIndexMayNeed(t *testing.T) {
	g := newRig(t, nil)
	first := g.create(0)
	before := g.keys("")
	second := g.create(1)
	g.dropSummary(testkit.Must(parseID(second.ID)))
	for _, key := range slices.Concat(g.keys(dataRoot), g.keys(recordRoot)) {
		if slices.Contains(before, key) || key == g.chunkKey("B") || strings.HasSuffix(key, scrubRecord) || strings.HasSuffix(key, startRecord) {
			continue
		}
		g := g.fork()
		intact := g.objects[key]
		flip(g.memory, key)
		_, err := g.process(nil).Delete(t.Context(), first.ID, nil)
		expectError(t, err, block.ErrCorrupt, key, second.ID, "is deleted")
		g.objects[key] = intact
		g.check(second.ID)
	}
}

func TestNewerFormatIsRefused(t *testing.T) {
	g := newRig(t, nil)
	b := g.create(0)
	id, err := parseID(b.ID)
	testkit.Check(t, err)
	key := id.record(manifestRecord)
	g.objects[key] = g.template.codec.seal(key, []byte(`{"format":3,"size":"huge"}`))
	g.objects[configKey] = []byte(`{"format":3,"encryption":7}`)
	before := g.keys("")

	_, err = open(t.Context(), memoryStore{memory: g.memory}, nil, "")
	expectError(t, err, block.ErrFormat, "newer")
	expectError(t, g.process(nil).Restore(t.Context(), b.ID, sparse{}.sink(), RestoreOptions{}), block.ErrFormat)
	_, err = g.process(nil).Delete(t.Context(), b.ID, nil)
	expectError(t, err, block.ErrFormat)
	if listed := g.list(); listed[0].State != Unreadable || !slices.Equal(before, g.keys("")) {
		t.Fatalf("listed %+v with objects %v", listed, g.keys(""))
	}
}

func TestEncryption(t *testing.T) {
	g := newRig(t, []byte(testSecret))
	const text = "a confidential salary"
	b, err := g.process(nil).Create(t.Context(), snapshotOf(0), &sparseSource{history: []sparse{{0: text}}}, CreateOptions{})
	testkit.Check(t, err)
	for key, data := range g.objects {
		if strings.Contains(key, fmt.Sprintf("%x", sha256.Sum256([]byte(text)))) || bytes.Contains(data, []byte(text)) || bytes.Contains(data, []byte("payroll")) {
			t.Errorf("object %s reveals its content", key)
		}
	}
	reopen := func(m *memory, secret []byte) error {
		testkit.Check(t, initialize(t.Context(), memoryStore{memory: m}, secret, 4, formatOf(t)))
		_, err := open(t.Context(), memoryStore{memory: m}, secret, "")
		return err
	}
	plain := newRig(t, nil)
	expectError(t, reopen(g.memory, nil), block.ErrPermission, "is encrypted")
	expectError(t, reopen(g.memory, []byte(testSecret+"!")), block.ErrPermission, "wrong key")
	expectError(t, reopen(plain.memory, []byte(testSecret)), block.ErrPermission, "not encrypted")

	downgraded, key := g.fork(), g.chunkKey(text)
	downgraded.objects[key] = plain.template.codec.seal(key, []byte(text))
	expectError(t, downgraded.process(nil).Restore(t.Context(), b.ID, sparse{}.sink(), RestoreOptions{}), block.ErrCorrupt, key)

	copyKey := g.keys(copyRoot)[0]
	spare := g.objects[copyKey]
	delete(g.objects, copyKey)
	g.objects[configKey] = bytes.Replace(g.objects[configKey], []byte(`_n":4`), []byte(`_n":5`), 1)
	expectError(t, reopen(g.memory, []byte(testSecret)), block.ErrCorrupt, configKey)
	delete(g.objects, configKey)
	expectError(t, reopen(g.memory, []byte(testSecret)), block.ErrCorrupt, configKey, "config-copies")
	g.objects[configKey] = spare
	r, err := open(t.Context(), memoryStore{memory: g.memory}, []byte(testSecret), "")
	testkit.Check(t, err)
	expectContent(t, r, b.ID, sparse{0: text})
}

func TestDecompressionIsBounded(t *testing.T) {
	c := newRig(t, nil).template.codec
	small, large := c.encoder.EncodeAll([]byte("x"), nil), c.encoder.EncodeAll(make([]byte, 4097), nil)
	for name, frames := range map[string][]byte{"a large frame": large, "a second frame": slices.Concat(small, large)} {
		stored := append([]byte(magic), frames...)
		if content, err := c.open("key", append(stored, checksum("key", stored)...), 4096); !isDamage(err) {
			t.Errorf("%s gave %d bytes and error %v", name, len(content), err)
		}
	}
}
