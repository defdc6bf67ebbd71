package link

import (
	"context"

	"github.com/gabion-storage/gabion/internal/block"
)

const stampSize = 8 // bytes

// StoreStamp durably raises the replica's stamp. ErrUnsupported: the server is too old for stamps.
func (c *Client) StoreStamp(ctx context.Context, g block.Generation, s block.Stamp) error {
	if err := c.needs(stampVersion, "for stamps"); err != nil {
		return err
	}
	return c.run(ctx, request{op: opStoreStamp, generation: g, number: uint64(s)}, nil)
}

// appendStamp ends the payload of a seal or of its reply with a stamp, if the version has stamps.
func appendStamp(p []byte, s block.Stamp, version uint16) []byte {
	if version < stampVersion {
		return p
	}
	return le.AppendUint64(p, uint64(s))
}

// splitStamp is the inverse of appendStamp.
func splitStamp(p []byte, version uint16) (rest []byte, s block.Stamp, err error) {
	if version < stampVersion {
		return p, 0, nil
	}
	n := len(p) - stampSize
	if n < 0 {
		return nil, 0, errPayload
	}
	return p[:n], block.Stamp(le.Uint64(p[n:])), nil
}

func decodeStampedSealed(p []byte, version uint16) (block.Sealed, error) {
	p, stamp, err := splitStamp(p, version)
	if err != nil {
		return block.Sealed{}, err
	}
	s, err := decodeSealed(p)
	s.Stamp = stamp
	return s, err
}
