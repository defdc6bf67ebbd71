package luks

import (
	"encoding/json"
	"fmt"
	"strconv"

	"github.com/gabion-storage/gabion/csi/internal/kms"
	"github.com/gabion-storage/gabion/csi/luks/transit"
	"github.com/gabion-storage/gabion/internal/block"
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
