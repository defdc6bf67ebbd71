package device

import (
	"bytes"
	"encoding/json"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
)

// These apply to the small JSON files: gabion.json, volume.json, the instance file and reason.json.
// All are written by vfs.Replace.
const (
	JSONFormat = 1
	JSONLimit  = 64 << 10 // maximum size of these files, in bytes
)

// EncodeJSON returns the text of one of these files.
func EncodeJSON(v any) []byte {
	p, err := json.MarshalIndent(v, "", "  ")
	if err != nil {
		// Unreachable: strings, numbers and UUIDs always encode.
		panic("image: a description cannot be encoded: " + err.Error())
	}
	return append(p, '\n')
}

// DecodeJSON decodes one of these files strictly. It checks the type and format first, so that a
// foreign or newer file yields ErrFormat instead of ErrCorrupt.
func DecodeJSON(p []byte, wantType string, v any) error {
	var head struct {
		Type   string `json:"type"`
		Format int    `json:"format"`
	}
	if err := json.Unmarshal(p, &head); err != nil {
		return fmt.Errorf("%w: %w", block.ErrCorrupt, err)
	}
	if head.Type != wantType {
		return fmt.Errorf("%w: not written by Gabion (type %.40q, not %q)", block.ErrFormat, head.Type, wantType)
	}
	if head.Format != JSONFormat {
		return fmt.Errorf("%w: format %d, but this server supports %d; use a newer server", block.ErrFormat, head.Format, JSONFormat)
	}
	d := json.NewDecoder(bytes.NewReader(p))
	d.DisallowUnknownFields()
	if err := d.Decode(v); err != nil {
		return fmt.Errorf("%w: %w", block.ErrCorrupt, err)
	}
	return nil
}
