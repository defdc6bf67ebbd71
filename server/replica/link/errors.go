package link

import (
	"errors"
	"fmt"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
)

// statuses maps the shared sentinels to protocol status codes, and is read-only. An assigned code
// never changes its meaning. The first matching row applies. An unmatched error, or an unknown code
// from a newer server, maps to ErrIO.
var statuses = []struct {
	status uint16
	err    error
}{
	// ErrStale comes first: the primary must learn that it is superseded, whatever else the error
	// wraps.
	{1, block.ErrStale},
	{2, block.ErrUnavailable},
	{3, block.ErrNoSpace},
	{4, block.ErrCorrupt},
	{5, block.ErrPrecondition},
	{6, block.ErrNotFound},
	{7, block.ErrInvalid},
	{8, block.ErrTooLarge},
	{9, block.ErrExists},
	{10, block.ErrInUse},
	{11, block.ErrReadOnly},
	{12, block.ErrPermission},
	{13, block.ErrCacheLost},
	{14, block.ErrUnknown},
	{15, block.ErrFormat},
	{16, block.ErrUnsupported},
	{17, block.ErrShutdown},
	{statusIO, block.ErrIO},
	{19, block.ErrMoved}, // occurs only in a stream's requests
}

const statusIO = 18

// statusOf returns the reply status and message for an error; nil is status 0.
func statusOf(err error) (status uint16, message string) {
	if err == nil {
		return 0, ""
	}
	message = text.Truncate(strings.ToValidUTF8(err.Error(), "?"), maxText)
	for _, s := range statuses {
		if errors.Is(err, s.err) {
			return s.status, message
		}
	}
	return statusIO, message
}

// errorOf converts a reply's status to an error with the peer's message, which names the operation
// and the disk.
func errorOf(status uint16, message []byte) error {
	if status == 0 {
		return nil
	}
	for _, s := range statuses {
		if s.status == status {
			return text.Error(s.err, string(message))
		}
	}
	return text.Error(block.ErrIO, fmt.Sprintf("%s (status %d, which this server does not know)", message, status))
}

var (
	errChecksum = fmt.Errorf("link: %w: frame checksum mismatch", block.ErrCorrupt)
	errClosed   = errors.New("closed")
	errEnded    = errors.New("the peer closed the connection")
	errSilent   = errors.New("timed out waiting for the peer's reply")

	errAfterStartTLS = fmt.Errorf("%w: data precedes the TLS handshake", block.ErrInvalid)
)
