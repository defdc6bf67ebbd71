package luks

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"
	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/tool"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const (
	headerSize = metapb.EncryptionHeaderSize
	cipher     = "aes-xts-plain64"
	sectorSize = 512 // the unit of --offset and of sizes in sysfs
	// slotMemory is the memory cost of a new key slot, in KiB.
	slotMemory = 32 << 10
)

// withKeyDerivation adds the cost of a new key slot to cryptsetup's arguments: 4 passes over 32 MiB.
func withKeyDerivation(args ...string) []string {
	return append(args, "--pbkdf", "argon2id", "--pbkdf-memory", strconv.Itoa(slotMemory), "--pbkdf-force-iterations", "4", "--pbkdf-parallel", "1")
}

// container is the LUKS2 container on a device. Its methods block while the device has no server.
type container struct {
	path string
	lock *os.File // the volume's lock
	// shared: another node is attached and may be changing the header, so this one must not.
	shared bool
	turns  turns
	memory int64 // that a key derivation may need, in KiB; 0: slotMemory
}

// noRepair stops cryptsetup from rewriting a header copy that looks damaged or outdated.
const noRepair = "--disable-locks"

func (c container) command(action string, args ...string) command {
	args = append(append(strings.Fields(action), "--batch-mode", c.path), args...)
	if c.shared {
		args = append(args, noRepair)
	}
	return command{tool: "cryptsetup", args: args, lock: c.lock}
}

// derive runs an action that takes passphrases, in its turn.
func (c container) derive(action string, with []passphrase, args ...string) error {
	cmd := c.command(action, append(args, "--key-file", firstKey)...)
	cmd.keys = with
	defer c.turns.take(c.memory)()
	_, err := cmd.run()
	return err
}

// header reads the header. It is zero if the device has no valid one, or cannot be read: cryptsetup
// has one exit code for both.
func (c container) header() (header, error) {
	dump, err := c.command("luksDump", "--dump-json-metadata").run()
	if exitedWith(err, exitInvalid) {
		return header{}, nil
	}
	if err != nil {
		return header{}, err
	}
	return parseHeader(dump)
}

// format writes a header with a new volume key, which makes all existing data unreadable.
func (c container) format(p passphrase, args ...string) error {
	return c.derive("luksFormat", []passphrase{p}, withKeyDerivation(append(args, "--type", "luks2", "--force-password",
		"--cipher", cipher, "--key-size", "512", "--offset", strconv.Itoa(headerSize/sectorSize))...)...)
}

// open creates a mapping, and returns the passphrase that worked.
func (c container) open(k keys, name string, readOnly bool) (passphrase, error) {
	mode := "--allow-discards"
	if readOnly {
		mode = "--readonly"
	}
	p, err := c.tryEach(k, name, mode, "--disable-keyring")
	if exitedWith(err, exitInvalid) {
		return "", fmt.Errorf("%w: check that the driver is loaded (modprobe dm-crypt)", err)
	}
	return p, err
}

// verify is like open, but creates no mapping.
func (c container) verify(k keys) (passphrase, error) { return c.tryEach(k, "--test-passphrase") }

func (c container) tryEach(k keys, args ...string) (passphrase, error) {
	for _, p := range k {
		if err := c.derive("open", []passphrase{p}, args...); !exitedWith(err, exitWrongKey) {
			return p, err
		}
	}
	return "", fmt.Errorf("%w: wrong passphrase%s; nothing was changed: correct the Secret or key file. After a rotation or a restore, "+
		"also give the passphrase that the volume had before, as %s or --previous-key-file", block.ErrPermission, k.hint(), previousPrefix)
}

// add adds a key slot for the passphrase next.
func (c container) add(working, next passphrase) error {
	return c.derive("luksAddKey", []passphrase{working, next}, withKeyDerivation(secondKey, "--force-password")...)
}

// revoke removes every key slot that one of the passphrases opens, but never the last slot.
func (c container) revoke(old []passphrase) error {
	h, err := c.header()
	if err != nil {
		return err
	}
	if h.slots == 0 {
		return fmt.Errorf("%w: its LUKS2 header cannot be read, so previous passphrases may still open it", block.ErrIO)
	}
	for slots := h.slots; slots > 1 && len(old) > 0; {
		switch err := c.derive("luksRemoveKey", old[:1]); {
		case exitedWith(err, exitWrongKey):
			old = old[1:]
		case err != nil:
			return err
		default:
			slots-- // the same passphrase may open another slot
		}
	}
	return nil
}

const (
	// turnMemory bounds the memory of concurrent key derivations, in KiB.
	turnMemory = 4 * slotMemory
	// maxTurn ends the turn of a tool that waits for a server or for space, so that it cannot block
	// the other volumes.
	maxTurn = 30 * time.Second
)

// turns shares turnMemory between the key derivations of a process.
type turns struct{ memory *semaphore.Weighted }

func newTurns() turns { return turns{semaphore.NewWeighted(turnMemory)} }

// take waits until that many KiB are free, or all of turnMemory if that is less.
func (t turns) take(memory int64) (end func()) {
	memory = min(max(memory, slotMemory), turnMemory)
	_ = t.memory.Acquire(context.Background(), memory) // fails only if its context ends
	leave := sync.OnceFunc(func() { t.memory.Release(memory) })
	expiry := time.AfterFunc(maxTurn, leave)
	return func() { expiry.Stop(); leave() }
}

// lockVolume excludes other processes from a volume's header until release. If this process dies,
// the lock lasts until the tools that inherited the file have exited too.
func lockVolume(dir string, id block.VolumeID) (f *os.File, release func(), err error) {
	f, err = os.OpenFile(filepath.Join(dir, "luks.lock"), os.O_RDWR|os.O_CREATE, 0o600)
	if err != nil {
		return nil, nil, fmt.Errorf("%w: --state: %w", block.ErrUnavailable, err)
	}
	offset := int64(binary.BigEndian.Uint64(id.UUID[8:]) >> 2) // one random byte of the file per volume
	set := func(kind int16) error {
		return unix.FcntlFlock(f.Fd(), unix.F_OFD_SETLK, &unix.Flock_t{Type: kind, Start: offset, Len: 1})
	}
	if err := set(unix.F_WRLCK); err != nil {
		_ = f.Close()
		if errors.Is(err, unix.EAGAIN) {
			return nil, nil, fmt.Errorf("%w: another process is still unlocking it: retry later", block.ErrUnavailable)
		}
		return nil, nil, fmt.Errorf("%w: locking %s: %w", block.ErrUnavailable, f.Name(), err)
	}
	// Closing alone would leave the lock with any child that is between fork and exec.
	return f, func() { _, _ = set(unix.F_UNLCK), f.Close() }, nil
}

// The paths at which a tool reads the passphrases of its command.
const (
	firstKey  = "/proc/self/fd/3"
	secondKey = "/proc/self/fd/4"
)

// Exit codes of cryptsetup.
const (
	exitInvalid  = 1 // also: the device has no valid header
	exitWrongKey = 2
)

// toolError reports a tool's non-zero exit code. It wraps block.ErrIO.
type toolError struct {
	command string
	code    int
	output  string
}

func (e *toolError) Error() string {
	return fmt.Sprintf("%s: %.400s (exit code %d)", e.command, e.output, e.code)
}

func (*toolError) Unwrap() error { return block.ErrIO }

func exitedWith(err error, code int) bool {
	exit, ok := errors.AsType[*toolError](err)
	return ok && exit.code == code
}

// command is one run of cryptsetup or dmsetup.
type command struct {
	tool  string
	args  []string     // the action comes first
	keys  []passphrase // readable at firstKey and secondKey
	input []byte       // its standard input
	lock  *os.File     // stays open until the tool exits; may be nil
}

// run waits for the tool and returns its standard output.
func (c command) run() ([]byte, error) {
	cmd := tool.Command{
		Program: c.tool, Args: c.args, Env: []string{"DM_DISABLE_UDEV=1"}, Stdin: c.input,
		OwnGroup: true, DiesWithParent: true,
	}
	for _, p := range c.keys {
		pipe, err := pipeOf(p)
		if err != nil {
			return nil, c.explain(err, "")
		}
		defer pipe.Close()
		cmd.Files = append(cmd.Files, pipe)
	}
	if c.lock != nil {
		cmd.Files = append(cmd.Files, c.lock)
	}
	out, err := cmd.Run()
	return out.Stdout, c.explain(err, out.Stderr)
}

func (c command) explain(err error, stderr string) error {
	name := c.tool + " " + c.args[0]
	code, exited := tool.ExitCode(err)
	switch {
	case err == nil:
		return nil
	case errors.Is(err, exec.ErrNotFound):
		return fmt.Errorf("%w: this host has no %s: install cryptsetup-bin and dmsetup", block.ErrPrecondition, c.tool)
	case exited:
		return &toolError{name, code, strings.Join(strings.Fields(stderr), " ")}
	}
	return fmt.Errorf("%w: %s: %w", block.ErrUnavailable, name, err)
}

// pipeOf returns the read end of a pipe that holds the passphrase.
func pipeOf(p passphrase) (*os.File, error) {
	r, w, err := os.Pipe()
	if err != nil {
		return nil, err
	}
	defer w.Close()
	if _, err := w.WriteString(string(p)); err != nil {
		return nil, errors.Join(err, r.Close())
	}
	return r, nil
}
