package luks

import (
	"context"
	"encoding/json"
	"fmt"
	"strconv"
	"time"

	"github.com/gabion-storage/gabion/csi/internal/kms"
	"github.com/gabion-storage/gabion/csi/luks/transit"
	"github.com/gabion-storage/gabion/csi/node"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/faultpoint"
)

// See "Wrapped keys" in DESIGN.md. cryptsetup assigns numbers from 0, so the last ones are free.
const (
	tokenType   = "gabion-transit"
	tokenID     = "31"
	wrappedSlot = "31"
)

// header is what Gabion reads of a LUKS2 header. It is untrusted input.
type header struct {
	slots  int
	memory int64 // of the costliest key slot, in KiB
	token  token // zero if there is no valid one
	// unfinished: a format with a wrapped key stopped before its token, or the token was removed.
	unfinished bool
	// foreignToken: another program's token has tokenID.
	foreignToken bool
}

// token is a wrapped key. Its name and ciphertext are valid, unless it is zero.
type token struct {
	KeyID      string             `json:"kms_key_id"`
	Ciphertext transit.Ciphertext `json:"ciphertext"`
}

// parseHeader reads a header's JSON metadata, and checks its layout.
func parseHeader(dump []byte) (header, error) {
	var in struct {
		Keyslots map[string]struct{ KDF struct{ Memory int64 } }
		Segments map[string]struct{ Offset, Encryption string }
		Tokens   map[string]json.RawMessage
	}
	if err := json.Unmarshal(dump, &in); err != nil {
		return header{}, fmt.Errorf("%w: cryptsetup printed an unreadable LUKS2 header: %w", block.ErrIO, err)
	}
	if data := in.Segments["0"]; len(in.Segments) != 1 || data.Offset != strconv.Itoa(headerSize) || data.Encryption != cipher {
		return header{}, fmt.Errorf("%w: its LUKS2 header does not describe one segment of %s at offset %s: finish its re-encryption, or copy the data to a new volume",
			block.ErrPrecondition, cipher, block.FormatSize(headerSize))
	}
	_, wrapped := in.Keyslots[wrappedSlot]
	h := header{slots: len(in.Keyslots), unfinished: wrapped && len(in.Keyslots) == 1 && len(in.Tokens) == 0}
	for _, slot := range in.Keyslots {
		h.memory = max(h.memory, slot.KDF.Memory)
	}
	if text, ok := in.Tokens[tokenID]; ok {
		var t storedToken
		err := json.Unmarshal(text, &t) // a bad token must not stop a passphrase from working
		h.foreignToken = t.Type != tokenType
		if err == nil && !h.foreignToken && kms.ValidName(t.KeyID) && t.Ciphertext.Version() > 0 {
			h.token = t.token
		}
	}
	return h, nil
}

// storedToken is a token with the fields that LUKS2 requires.
type storedToken struct {
	Type     string   `json:"type"`
	Keyslots []string `json:"keyslots"`
	token
}

// store writes or replaces the token, in one update of the header.
func (c container) store(t token) (err error) {
	cmd := c.command("token import", "--token-id", tokenID, "--token-replace", "--json-file", "-")
	if cmd.input, err = json.Marshal(storedToken{tokenType, []string{}, t}); err == nil {
		_, err = cmd.run()
	}
	return err
}

func (c container) removeToken() error {
	_, err := c.command("token remove", "--token-id", tokenID).run()
	return err
}

const (
	metadataTimeout = 30 * time.Second
	luksSignature   = "crypto_LUKS" // as blkid names it
)

// ensureHeader formats the device if it has no header and provably holds no data.
func (a *Attacher) ensureHeader(ctx context.Context, d node.Device, c container, s secrets) error {
	if format, err := a.mayFormat(ctx, d, c); !format {
		return err
	}
	if s.keyID == "" {
		if flaw := s.passphrases.current().flaw(); flaw != "" {
			return fmt.Errorf("%w: %s", block.ErrInvalid, flaw)
		}
		return a.format(ctx, d, c, s.passphrases.current())
	}
	key := newKey()
	t, err := s.wrap(ctx, key)
	if err != nil {
		return err
	}
	if err := a.format(ctx, d, c, key, "--key-slot", wrappedSlot); err != nil {
		return err
	}
	if err := a.cfg.Faults.Hit(faultpoint.LUKSToken, d.Volume.String()); err != nil {
		return err
	}
	return c.store(t)
}

func (a *Attacher) mayFormat(ctx context.Context, d node.Device, c container) (bool, error) {
	content, err := a.host.Probe(d.Path) // unlike cryptsetup, it tells a read error from a missing header
	if err != nil {
		return false, err
	}
	h, err := c.header()
	if err != nil {
		return false, err
	}
	ctx, cancel := context.WithTimeout(ctx, metadataTimeout)
	defer cancel()
	v, err := a.cfg.Volumes.Describe(ctx, d.Volume)
	if err != nil {
		return false, err
	}
	return needsFormat(v, content.Type, h, d.ReadOnly)
}

func (a *Attacher) format(ctx context.Context, d node.Device, c container, p passphrase, args ...string) error {
	ctx, cancel := context.WithTimeout(ctx, metadataTimeout)
	defer cancel()
	if err := a.cfg.Volumes.SetFormat(ctx, d.Volume, d.Attachment, node.FormatStarted); err != nil {
		return fmt.Errorf("cannot record the format state: %w", err)
	}
	if err := a.cfg.Faults.Hit(faultpoint.LUKSFormat, d.Volume.String()); err != nil {
		return err
	}
	a.cfg.Log.Info("encrypting a blank volume", "volume_id", d.Volume, "device", d.Path)
	return c.format(p, args...)
}

// needsFormat is the only function that permits luksFormat. Permission comes from the metadata; the
// device's signature and key slots can only veto it.
func needsFormat(v node.Volume, signature string, h header, readOnly bool) (bool, error) {
	blank := v.Format == node.FormatNone && !v.Allocated
	switch {
	case blank && (signature != "" || h.slots > 0):
		return false, fmt.Errorf("%w: it holds data, but the metadata service reports that nothing was ever written to the volume: "+
			"this is not the volume's device", block.ErrCorrupt)
	case h.slots > 0 && (!h.unfinished || v.Format != node.FormatStarted):
		return false, nil
	case signature != "" && signature != luksSignature:
		return false, fmt.Errorf("%w: it should be encrypted, but holds %s, which is never overwritten: read it with `gabion attach VOLUME --ciphertext`",
			block.ErrPrecondition, signature)
	case !blank && v.Format != node.FormatStarted:
		return false, fmt.Errorf("%w: it may hold data, but has no usable LUKS2 header: nothing was changed; restore a snapshot or a backup of the header",
			block.ErrCorrupt)
	case readOnly:
		return false, fmt.Errorf("%w: it has no LUKS2 header yet and is attached read-only: attach it for writing first", block.ErrPrecondition)
	}
	return true, nil
}
