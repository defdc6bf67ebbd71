package luks

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"path"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/gabion-storage/gabion/csi/node"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/fault"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// mockTransit is a transit engine whose ciphertext is the plaintext.
type mockTransit struct {
	secret    map[string]string
	rotations atomic.Int32
	failure   atomic.Pointer[failure]
}

// failure replaces the answers to one action, or to all if that is "".
type failure struct {
	action string
	status int
	body   string
}

func newMockTransit(t *testing.T) *mockTransit {
	m := &mockTransit{}
	server := httptest.NewServer(m)
	t.Cleanup(server.Close)
	m.secret = map[string]string{"vaultAddress": server.URL, "vaultToken": "token"}
	return m
}

func (m *mockTransit) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	var in struct{ Plaintext, Ciphertext string }
	_ = json.NewDecoder(r.Body).Decode(&in)
	action := path.Base(path.Dir(r.URL.Path))
	switch f := m.failure.Load(); {
	case f != nil && (f.action == "" || f.action == action):
		w.WriteHeader(f.status)
		fmt.Fprint(w, f.body)
	case action == "encrypt":
		fmt.Fprintf(w, `{"data":{"ciphertext":"vault:v%d:%s"}}`, m.rotations.Load()+1, in.Plaintext)
	default:
		fmt.Fprintf(w, `{"data":{"plaintext":%q}}`, in.Ciphertext[strings.LastIndex(in.Ciphertext, ":")+1:])
	}
}

func with(secret map[string]string, key, value string) map[string]string {
	secret = maps.Clone(secret)
	secret[key] = value
	return secret
}

// stage does what Unlock and its caller do, except that it creates no mapping.
func (r *rig) stage(secret map[string]string, keyID string) error {
	r.log.Reset()
	s, err := r.secretsOf(secret, keyID)
	if err != nil {
		return err
	}
	if err := r.ensureHeader(r.t.Context(), r.device, r.container, s); err != nil {
		return err
	}
	if err := r.openAndRotate(r.t.Context(), r.device, r.container, s, container.verify); err != nil {
		return err
	}
	r.volumes.Set(r.device.Volume, func(v *node.Volume) { v.Format, v.Allocated = node.FormatDone, true })
	return nil
}

func (r *rig) mustStage(secret map[string]string, keyID, logs string) {
	r.t.Helper()
	if err := r.stage(secret, keyID); err != nil || !strings.Contains(r.log.String(), logs) {
		r.t.Fatalf("got %v, want the log message %q:\n%s", err, logs, &r.log)
	}
}

// refuses checks that a stage fails, and changes neither the volume nor its format state.
func (r *rig) refuses(secret map[string]string, keyID string, want error, says string) {
	r.t.Helper()
	before, state := r.content(), r.volumes.Get(r.device.Volume).Format
	if err := r.stage(secret, keyID); !errors.Is(err, want) || !strings.Contains(err.Error(), says) {
		r.t.Errorf("got %v, want %v with %q", err, want, says)
	}
	if !bytes.Equal(before, r.content()) || r.volumes.Get(r.device.Volume).Format != state {
		r.t.Fatalf("the volume changed, with the error %q", says)
	}
}

// clone returns a copy of the volume, as a snapshot or a backup gives it.
func (r *rig) clone() *rig {
	c := newRig(r.t)
	testkit.Check(r.t, os.WriteFile(c.path, r.content(), 0o600))
	c.volumes.Set(c.device.Volume, func(v *node.Volume) { v.Format, v.Allocated = node.FormatDone, true })
	return c
}

// stopAt makes the next stage fail at a fault point.
func (r *rig) stopAt(point string, secret map[string]string, keyID string) {
	r.t.Helper()
	r.cfg.Faults = &fault.Set{}
	testkit.Check(r.t, r.cfg.Faults.Arm(fault.Rule{Point: point, Error: "nospace"}))
	r.volumes.Set(r.device.Volume, func(v *node.Volume) { v.Allocated = v.Format != node.FormatNone })
	if err := r.stage(secret, keyID); !errors.Is(err, block.ErrNoSpace) {
		r.t.Fatalf("the stage did not stop at %s: %v", point, err)
	}
	r.cfg.Faults = nil
}

// testRewrapping needs the transit keys "volumes" and "next". rotate rotates the former.
func testRewrapping(t *testing.T, secret map[string]string, rotate func()) (volume, snapshot *rig) {
	r, other := newRig(t), newRig(t)
	r.mustStage(secret, "volumes", "key needs no rewrapping")
	other.mustStage(secret, "volumes", "encrypting a blank volume")
	s, first := testkit.Must(r.secretsOf(secret, "volumes")), testkit.Must(r.header()).token
	key := testkit.Must(s.unwrap(t.Context(), first))
	if _, err := other.verify(keys{key}); !errors.Is(err, block.ErrPermission) {
		t.Errorf("another volume's key: %v", err)
	}
	snapshot = r.clone()

	rotate()
	r.device.ReadOnly = true
	r.mustStage(secret, "volumes", "key not rewrapped: the volume is attached read-only")
	r.device.ReadOnly, r.shared = false, true
	r.mustStage(secret, "volumes", "key not rewrapped: the volume is also attached")
	r.shared = false
	if !bytes.Equal(r.content(), snapshot.content()) {
		t.Fatal("a node that must not write the header did")
	}
	r.mustStage(secret, "volumes", `"key rewrapped"`)
	if h := testkit.Must(r.header()); h.token.Ciphertext.Version() != 2 || h.slots != 1 || strings.Contains(r.log.String(), string(key)) {
		t.Errorf("the header is %+v, and the log:\n%s", h, &r.log)
	}

	moved := r.clone()
	moved.refuses(secret, "next", block.ErrPermission, `wrapped by transit key "volumes"`)
	moved.mustStage(with(secret, "previousKmsKeyId", "old, volumes"), "next", "kms_key_id=next")
	moved.mustStage(secret, "next", "key needs no rewrapping")
	renamed := snapshot.clone()
	renamed.mustStage(with(secret, "kmsKeyId.volumes", "next\n"), "volumes", "kms_key_id=next")
	return r, snapshot
}

func TestRewrapping(t *testing.T) {
	t.Parallel()
	m := newMockTransit(t)
	testRewrapping(t, m.secret, func() { m.rotations.Add(1) })
}

func TestFailingServiceChangesNothing(t *testing.T) {
	t.Parallel()
	m := newMockTransit(t)
	secret := with(m.secret, currentKey, "no fallback")
	blank, used := newRig(t), newRig(t)
	used.mustStage(secret, "volumes", "")
	m.rotations.Add(1)
	for f, says := range map[failure]string{
		{"", 200, "<html>"}:                         "unexpected answer",
		{"", 200, "{}"}:                             "returned no ",
		{"", 404, "404 page not found"}:             "HTTP status 404",
		{"", 503, `{"errors":["Vault is sealed"]}`}: "Vault is sealed",
	} {
		m.failure.Store(&f)
		blank.refuses(secret, "volumes", block.ErrUnavailable, says)
		used.refuses(secret, "volumes", block.ErrUnavailable, says)
	}
	// A volume that is unlocked already does not need the service.
	testkit.Check(t, used.recheck(t.Context(), used.device, used.container, testkit.Must(used.secretsOf(secret, "volumes"))))

	m.failure.Store(&failure{"decrypt", 200, `{"data":{"plaintext":"` + base64.StdEncoding.EncodeToString(make([]byte, 32)) + `"}}`})
	blank.refuses(secret, "volumes", block.ErrUnavailable, "unwrapped another key")
	used.refuses(secret, "volumes", block.ErrPermission, "unwrapped does not open it")

	before := used.content()
	m.failure.Store(&failure{"encrypt", 200, `{"data":{"ciphertext":"vault:v2:` + string(newKey()) + `"}}`})
	used.mustStage(secret, "volumes", "key not rewrapped: the key service failed")
	if !bytes.Equal(before, used.content()) {
		t.Error("a ciphertext of another key was stored")
	}
}

func TestHeaderWithoutItsWrappedKeyIsKept(t *testing.T) {
	t.Parallel()
	m, r := newMockTransit(t), newRig(t)
	r.mustStage(m.secret, "volumes", "")
	r.refuses(map[string]string{currentKey: "a"}, "", block.ErrPermission, `wrapped by transit key "volumes"`)
	testkit.Check(t, r.removeToken())
	r.refuses(m.secret, "volumes", block.ErrCorrupt, "lost its wrapped key")

	unreadable := newRig(t)
	err := unreadable.recheck(t.Context(), unreadable.device, unreadable.container, testkit.Must(r.secretsOf(m.secret, "volumes")))
	if !errors.Is(err, block.ErrIO) || !strings.Contains(err.Error(), "cannot be read") {
		t.Errorf("without a readable header: %v", err)
	}
}

func TestInterruptedWrappedFormat(t *testing.T) {
	t.Parallel()
	m, r := newMockTransit(t), newRig(t)
	r.stopAt("luks.token", m.secret, "volumes")
	r.stopAt("luks.opened", m.secret, "volumes")
	before := r.content()
	r.mustStage(m.secret, "volumes", "key needs no rewrapping")
	if !bytes.Equal(before, r.content()) {
		t.Error("a complete header was replaced")
	}
}

func TestBetweenPassphraseAndWrappedKey(t *testing.T) {
	t.Parallel()
	m, r := newMockTransit(t), newRig(t)
	old, next := map[string]string{currentKey: "old"}, map[string]string{currentKey: "new"}
	r.mustStage(old, "", "")
	r.refuses(m.secret, "volumes", block.ErrPermission, "give that as previousPassphrase")
	adopting := with(m.secret, previousPrefix, "old")
	r.clone().mustStage(adopting, "volumes", "passphrase replaced by a wrapped key")

	foreign := r.clone()
	foreign.shell(`echo '{"type":"other","keyslots":[]}' | cryptsetup token import "$0" --token-id 31`)
	foreign.refuses(adopting, "volumes", block.ErrPrecondition, "belongs to another program")

	r.stopAt("luks.token", adopting, "volumes")
	r.stopAt("luks.revoke", adopting, "volumes")
	r.mustStage(adopting, "volumes", "")
	r.refuses(old, "", block.ErrPermission, "wrapped by")

	leaving := with(with(m.secret, currentKey, "new"), previousIDsKey, "volumes")
	r.stopAt("luks.revoke", leaving, "")
	r.mustStage(leaving, "", "passphrase rotated")
	if h := testkit.Must(r.header()); h.slots != 1 || h.token != (token{}) {
		t.Errorf("the header is %+v", h)
	}
	r.mustStage(next, "", "")
}

func TestSecretsOfAWrappedKey(t *testing.T) {
	dir := t.TempDir()
	for key, value := range map[string]string{"vaultAddress": "https://vault.invalid\n", "vaultToken": "t\n", "kmsKeyId.a": "b", previousIDsKey: "c"} {
		testkit.Check(t, os.WriteFile(filepath.Join(dir, key), []byte(value), 0o600))
	}
	a := New(Config{SecretDir: dir})
	if s, err := a.secretsOf(nil, "a"); err != nil || s.keyID != "b" || fmt.Sprint(s.accepted) != "[c a b]" {
		t.Errorf("the default Secret gives %q and %q: %v", s.keyID, s.accepted, err)
	}
	if _, err := a.secretsOf(map[string]string{currentKey: "p"}, "a"); !errors.Is(err, block.ErrPrecondition) {
		t.Errorf("a claim's Secret without an address: %v", err)
	}
	if _, err := a.secretsOf(nil, "a/b"); !errors.Is(err, block.ErrInvalid) {
		t.Errorf("a name with a slash: %v", err)
	}
}

func FuzzKeyIDs(f *testing.F) {
	f.Add("a", "b\n", "c, d")
	f.Add("a", "", "../x")
	f.Fuzz(func(t *testing.T, id, next, previous string) {
		s, err := New(Config{}).secretsOf(map[string]string{
			"vaultAddress": "https://vault.invalid", "vaultToken": "t", nextIDPrefix + id: next, previousIDsKey: previous,
		}, id)
		for _, name := range s.accepted {
			if err == nil && (name == "" || name == ".." || strings.ContainsAny(name, "/?#% ")) {
				t.Errorf("accepted %q", name)
			}
		}
	})
}
