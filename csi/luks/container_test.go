package luks

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/gabion-storage/gabion/csi/node"
	"github.com/gabion-storage/gabion/csi/node/nodetest"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
)

// rig is a blank volume in a plain file. That suffices for everything but mappings, which the VM
// scenarios test.
type rig struct {
	*Attacher
	container
	t       *testing.T
	volumes *volumes
	device  node.Device
	log     bytes.Buffer
}

type volumes struct {
	*nodetest.Volumes
	otherNode bool
}

func (v *volumes) HasOtherAttachment(context.Context, block.VolumeID, block.AttachmentID) (bool, error) {
	return v.otherNode, nil
}

func newRig(t *testing.T) *rig {
	testkit.Need(t, "cryptsetup")
	r := &rig{t: t, volumes: &volumes{Volumes: nodetest.NewVolumes(nodetest.NewHost())}, container: container{path: filepath.Join(t.TempDir(), "volume")}}
	r.Attacher = New(Config{Volumes: r.volumes, Log: slog.New(slog.NewTextHandler(&r.log, nil))})
	r.container.turns = r.Attacher.turns
	const size = headerSize + 1<<20
	id := r.volumes.Add(size)
	r.device = node.Device{Volume: id, Attachment: r.volumes.Get(id).Attachment, Path: r.path}
	testkit.Check(t, errors.Join(os.WriteFile(r.path, nil, 0o600), os.Truncate(r.path, size)))
	return r
}

func (r *rig) content() []byte {
	b, err := os.ReadFile(r.path)
	testkit.Check(r.t, err)
	return b
}

func (r *rig) shell(script string) {
	r.t.Helper()
	if out, err := exec.Command("sh", "-ec", script, r.path).CombinedOutput(); err != nil {
		r.t.Fatalf("%s: %v: %s", script, err, out)
	}
}

func TestFormatGuard(t *testing.T) {
	t.Parallel()
	const (
		header = `printf other | cryptsetup luksFormat -q "$0" --key-file - --pbkdf pbkdf2 --pbkdf-force-iterations 1000 --luks2-keyslots-size 1M --offset 32768`
		noSlot = header + `; cryptsetup erase -q "$0"`
		torn   = header + `; dd if=/dev/zero of="$0" bs=4096 seek=1 count=7 conv=notrunc`
	)
	for name, c := range map[string]struct {
		content                      string // a script that writes it
		state                        node.FormatState
		allocated, readOnly, formats bool
		err                          error
	}{
		"blank":                    {formats: true},
		"blank, read-only":         {readOnly: true, err: block.ErrPrecondition},
		"another volume's device":  {content: header, err: block.ErrCorrupt},
		"interrupted, torn header": {content: torn, state: node.FormatStarted, allocated: true, formats: true},
		"interrupted, no slot":     {content: noSlot, state: node.FormatStarted, allocated: true, formats: true},
		"interrupted, wrong key":   {content: header, state: node.FormatStarted, allocated: true},
		"interrupted, no token":    {content: header + " --key-slot 31", state: node.FormatStarted, allocated: true, formats: true},
		"used, lost its token":     {content: header + " --key-slot 31", state: node.FormatDone, allocated: true},
		"imported, no token":       {content: header + " --key-slot 31", allocated: true},
		"plaintext":                {content: `mkswap "$0"`, state: node.FormatStarted, allocated: true, err: block.ErrPrecondition},
		"unknown data":             {allocated: true, err: block.ErrCorrupt},
		"imported":                 {content: header, allocated: true},
		"imported, other offset":   {content: header + " --offset 4096", allocated: true, err: block.ErrPrecondition},
		"damaged":                  {content: torn, state: node.FormatDone, allocated: true, err: block.ErrCorrupt},
	} {
		t.Run(name, func(t *testing.T) {
			r := newRig(t)
			r.shell(c.content)
			r.volumes.Set(r.device.Volume, func(v *node.Volume) { v.Format, v.Allocated = c.state, c.allocated })
			r.device.ReadOnly = c.readOnly
			before := r.content()
			err := r.ensureHeader(t.Context(), r.device, r.container, secrets{passphrases: keys{"key"}})
			if changed := !bytes.Equal(before, r.content()); !errors.Is(err, c.err) || changed != c.formats {
				t.Fatalf("got %v and changed %t, want %v and %t", err, changed, c.err, c.formats)
			}
			if state := r.volumes.Get(r.device.Volume).Format; c.formats && state != node.FormatStarted {
				t.Errorf("formatted in state %d", state)
			}
		})
	}
}

func TestNoFormatUnderAnEarlierAttachment(t *testing.T) {
	r := newRig(t)
	r.volumes.Attach(r.device.Volume, nil)
	before := r.content()
	if err := r.ensureHeader(t.Context(), r.device, r.container, secrets{passphrases: keys{"key"}}); err == nil || !bytes.Equal(before, r.content()) {
		t.Errorf("the volume was formatted: %v", err)
	}
}

func TestRotationLeavesOnlyTheCurrentPassphrase(t *testing.T) {
	t.Parallel()
	r := newRig(t)
	next := passphrase("new\n\x00" + strings.Repeat("\xff", maxPassphrase-5))
	testkit.Check(t, r.container.format("old"))
	testkit.Check(t, r.add("old", "old"))
	k := keys{next, "unrelated", "old"}
	for _, want := range []passphrase{"old", next} {
		working, err := r.verify(k)
		testkit.Check(t, err)
		testkit.Check(t, r.rotate(r.device, r.container, k, working))
		if h, err := r.header(); h.slots != 1 || working != want {
			t.Fatalf("%d slots remain, opened by %.5q: %v", h.slots, string(working), err)
		}
	}
	if _, err := r.verify(keys{"old", "new"}); !errors.Is(err, block.ErrPermission) {
		t.Errorf("a previous or truncated passphrase: %v", err)
	}
}

// cryptsetup exits in the same way for a device that it cannot read, and for one without a header.
func TestRotationFailsIfTheHeaderCannotBeRead(t *testing.T) {
	r := newRig(t)
	if err := r.rotate(r.device, r.container, keys{"new", "old"}, "new"); !errors.Is(err, block.ErrIO) {
		t.Errorf("got %v, want an I/O error", err)
	}
}

// A node beside another neither rotates, nor repairs a header copy that the other is writing.
func TestOnlyALoneNodeWritesTheHeader(t *testing.T) {
	t.Parallel()
	r := newRig(t)
	testkit.Check(t, r.container.format("old"))
	r.shell(`dd if=/dev/zero of="$0" bs=4096 seek=5 count=1 conv=notrunc`) // the second copy's JSON
	k := keys{"new", "old"}
	for _, r.volumes.otherNode = range []bool{true, false} {
		before := r.content()
		c, err := r.containerOn(t.Context(), r.device, nil)
		testkit.Check(t, err)
		_, err = c.header()
		testkit.Check(t, err)
		working, err := c.verify(k)
		testkit.Check(t, err)
		testkit.Check(t, r.rotate(r.device, c, k, working))
		unchanged, outcome := bytes.Equal(before, r.content()), k.rotationOutcome(working, false, c.shared)
		if shared := r.volumes.otherNode; unchanged != shared || strings.Contains(outcome, "not rotated") != shared {
			t.Errorf("with another node %t: header unchanged %t, %q", shared, unchanged, outcome)
		}
	}
}

func TestLockOutlivesItsProcessWhileAToolRuns(t *testing.T) {
	dir, id := t.TempDir(), block.VolumeID{UUID: block.NewUUID()}
	try := func(id block.VolumeID) error {
		_, release, err := lockVolume(dir, id)
		if err == nil {
			release()
		}
		return err
	}
	lock, _, err := lockVolume(dir, id)
	testkit.Check(t, err)
	fifo := filepath.Join(dir, "fifo")
	testkit.Check(t, exec.Command("mkfifo", fifo).Run())
	defer lock.Close()
	descriptor, exited := int(lock.Fd()), make(chan error)
	go func() {
		_, err := command{tool: "cat", args: []string{fifo}, lock: lock}.run()
		exited <- err
	}()
	input, err := os.OpenFile(fifo, os.O_WRONLY, 0) // returns once the tool runs
	// Overwriting the descriptor drops this process's hold, without a data race with run.
	testkit.Check(t, errors.Join(err, syscall.Dup3(syscall.Stderr, descriptor, syscall.O_CLOEXEC)))
	if err := try(id); !errors.Is(err, block.ErrUnavailable) {
		t.Errorf("while the tool runs: %v", err)
	}
	testkit.Check(t, try(block.VolumeID{UUID: block.NewUUID()}))
	testkit.Check(t, errors.Join(input.Close(), <-exited))
	testkit.Check(t, try(id))
}

func TestBlockedVolumesDelayOthersForOneTurn(t *testing.T) {
	for _, c := range []struct {
		memory []int64
		wait   time.Duration
	}{
		{[]int64{0, 0, slotMemory, slotMemory}, 0},
		{[]int64{0, 0, 0, 0, 0}, maxTurn},
		{[]int64{3 * slotMemory, 2 * slotMemory}, maxTurn},
		{[]int64{1 << 20}, 0},
		{[]int64{1 << 20, 0}, maxTurn},
	} {
		synctest.Test(t, func(t *testing.T) {
			turns, start := newTurns(), time.Now()
			for _, memory := range c.memory {
				defer turns.take(memory)()
			}
			if waited := time.Since(start); waited != c.wait {
				t.Errorf("slots of %v KiB waited %v, want %v", c.memory, waited, c.wait)
			}
		})
	}
}

func TestCostlyKeySlotUnlocksAlone(t *testing.T) {
	t.Parallel()
	r := newRig(t)
	secret := map[string]string{currentKey: "own"}
	r.mustStage(secret, "", "")
	r.shell(`printf own > "$0.key"; printf other | cryptsetup luksAddKey -q "$0" - --key-file "$0.key" ` +
		`--pbkdf argon2id --pbkdf-memory 131076 --pbkdf-force-iterations 4`)
	s := testkit.Must(r.secretsOf(secret, ""))
	testkit.Check(t, r.openAndRotate(t.Context(), r.device, r.container, s, func(c container, k keys) (passphrase, error) {
		if c.memory != 131076 || !strings.Contains(r.log.String(), "a key slot needs more memory") {
			t.Errorf("it takes a turn of %d KiB, and logs:\n%s", c.memory, &r.log)
		}
		return k.current(), nil
	}))
}

func FuzzHeader(f *testing.F) {
	for _, encryption := range []string{cipher, "cipher_null-ecb"} {
		f.Add(`{"keyslots":{"0":{}},"segments":{"0":{"offset":"16777216","encryption":"` + encryption + `"}}}`)
	}
	for _, name := range []string{"volumes", "../sys/seal"} {
		f.Add(`{"keyslots":{"31":{"kdf":{"memory":-1}}},"segments":{"0":{"offset":"16777216","encryption":"` + cipher + `"}},` +
			`"tokens":{"31":{"type":"` + tokenType + `","kms_key_id":"` + name + `","ciphertext":"vault:v1:AAAA"}}}`)
	}
	f.Fuzz(func(t *testing.T, dump string) {
		h, err := parseHeader([]byte(dump))
		if err == nil && !strings.Contains(dump, cipher) && !strings.Contains(dump, `\u`) {
			t.Errorf("accepted another cipher: %s", dump)
		}
		if h.memory < 0 || h.token != (token{}) && (h.unfinished || h.foreignToken || strings.ContainsAny(h.token.KeyID, "/?#%")) {
			t.Errorf("%s gives %+v", dump, h)
		}
	})
}
