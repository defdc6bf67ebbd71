package luks

import (
	"encoding/json"
	"fmt"
	"os"
	"strconv"

	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/block"
)

const (
	headerSize = metapb.EncryptionHeaderSize
	cipher     = "aes-xts-plain64"
	sectorSize = 512 // the unit of --offset and of sizes in sysfs
)

// withKeyDerivation adds the cost of a new key slot to cryptsetup's arguments: 4 passes over 32 MiB.
func withKeyDerivation(args ...string) []string {
	return append(args, "--pbkdf", "argon2id", "--pbkdf-memory", "32768", "--pbkdf-force-iterations", "4", "--pbkdf-parallel", "1")
}

// container is the LUKS2 container on a device. Its methods block while the device has no server.
type container struct {
	path string
	lock *os.File // the volume's lock
	// shared: another node is attached and may be changing the header, so this one must not.
	shared bool
}

// noRepair stops cryptsetup from rewriting a header copy that looks damaged or outdated.
const noRepair = "--disable-locks"

func (c container) cryptsetup(action string, with []passphrase, args ...string) ([]byte, error) {
	args = append([]string{action, "--batch-mode", c.path}, args...)
	if c.shared {
		args = append(args, noRepair)
	}
	if len(with) > 0 {
		args = append(args, "--key-file", firstKey)
	}
	return command{tool: "cryptsetup", args: args, keys: with, lock: c.lock}.run()
}

// slots counts the key slots. A device without a valid LUKS2 header has none.
func (c container) slots() (int, error) {
	dump, err := c.cryptsetup("luksDump", nil, "--dump-json-metadata")
	if exitedWith(err, exitInvalid) {
		return 0, nil
	}
	if err != nil {
		return 0, err
	}
	return parseHeader(dump)
}

// parseHeader checks the layout in a header's JSON metadata, and counts its key slots.
func parseHeader(dump []byte) (slots int, err error) {
	var h struct {
		Keyslots map[string]struct{}
		Segments map[string]struct{ Offset, Encryption string }
	}
	if err := json.Unmarshal(dump, &h); err != nil {
		return 0, fmt.Errorf("%w: cryptsetup printed an unreadable LUKS2 header: %w", block.ErrIO, err)
	}
	if data := h.Segments["0"]; len(h.Segments) != 1 || data.Offset != strconv.Itoa(headerSize) || data.Encryption != cipher {
		return 0, fmt.Errorf("%w: its LUKS2 header does not describe one segment of %s at offset %s: finish its re-encryption, or copy the data to a new volume",
			block.ErrPrecondition, cipher, block.FormatSize(headerSize))
	}
	return len(h.Keyslots), nil
}

// format writes a header with a new volume key, which makes all existing data unreadable.
func (c container) format(p passphrase) error {
	_, err := c.cryptsetup("luksFormat", []passphrase{p}, withKeyDerivation("--type", "luks2", "--force-password",
		"--cipher", cipher, "--key-size", "512", "--offset", strconv.Itoa(headerSize/sectorSize))...)
	return err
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
		if _, err := c.cryptsetup("open", []passphrase{p}, args...); !exitedWith(err, exitWrongKey) {
			return p, err
		}
	}
	return "", fmt.Errorf("%w: wrong passphrase; nothing was changed: correct the Secret or key file. After a rotation or a restore, "+
		"also give the passphrase that the volume had before, as %s or --previous-key-file", block.ErrPermission, previousPrefix)
}

// add adds a key slot for the passphrase next.
func (c container) add(working, next passphrase) error {
	_, err := c.cryptsetup("luksAddKey", []passphrase{working, next}, withKeyDerivation(secondKey, "--force-password")...)
	return err
}

// revoke removes every key slot that one of the passphrases opens, but never the last slot.
func (c container) revoke(old []passphrase) error {
	slots, err := c.slots()
	if err != nil {
		return err
	}
	for slots > 1 && len(old) > 0 {
		switch _, err := c.cryptsetup("luksRemoveKey", old[:1]); {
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
