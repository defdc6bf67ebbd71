package link

import (
	"context"
	"errors"

	"github.com/gabion-storage/gabion/internal/block"
)

// LayoutKeeper is a Copy that stores layout records. Its method has the meaning of that of
// replica.Copy.
type LayoutKeeper interface {
	StoreLayout(ctx context.Context, g block.Generation, l *block.Layout) error
}

// KeepsLayouts reports whether the server's release knows layout records.
func (c *Client) KeepsLayouts() bool { return c.version >= layoutVersion }

// StoreLayout durably replaces the replica's layout record. A record beyond the limits is sent as an
// empty one, so that the replica gives up its old record and answers ErrTooLarge.
func (c *Client) StoreLayout(ctx context.Context, g block.Generation, l *block.Layout) error {
	if err := c.needs(layoutVersion, "for layout records"); err != nil {
		return err
	}
	record, err := l.Encode()
	if err != nil && !errors.Is(err, block.ErrTooLarge) {
		return err
	}
	return c.run(ctx, request{op: opStoreLayout, generation: g, payload: len(record)}, record)
}

func (c *conn) storeLayout(j *job) error {
	l, err := block.DecodeLayout(j.io.Data)
	if j.payload > 0 && errors.Is(err, block.ErrCorrupt) {
		return err
	}
	return c.copy.StoreLayout(c.ctx, j.generation, l) // nil if it is empty or of a newer version
}

// putCloneDescription appends a clone's description to the payload of its request, as whole words:
// the text, padding, and the text's length.
func putCloneDescription(p []byte, text string) []byte {
	p = append(append(p, text...), make([]byte, -len(text)&3)...)
	return le.AppendUint32(p, uint32(len(text)))
}

// decodeCloneDescription splits the words after a clone's name into its groups and its description.
func decodeCloneDescription(p []byte) (runs []byte, text string, err error) {
	if len(p) < 4 {
		return nil, "", errPayload
	}
	n := int64(le.Uint32(p[len(p)-4:]))
	start := int64(len(p)) - 4 - (n+3)&^3
	if start < 0 {
		return nil, "", errPayload
	}
	return p[:start], string(p[start : start+n]), nil
}
