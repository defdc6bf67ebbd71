package nbd

import (
	"errors"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/nbd/wire"
	"github.com/pojntfx/go-nbd/pkg/protocol"
)

// outcome maps a sentinel to a request's errno and to an option reply.
type outcome struct {
	err    error
	errno  uint32
	reply  uint32
	advice string // the remedy appended to the error text
}

const (
	refusedUnknown = protocol.NEGOTIATION_TYPE_REPLY_ERR_UNKNOWN
	refusedUnsup   = protocol.NEGOTIATION_TYPE_REPLY_ERR_UNSUPPORTED

	never  = "; this device must not reconnect: detach the volume and attach it again"
	verify = "; check the name and the token with `gabion attach`"
	later  = "; try again later"
)

// outcomes is the only mapping from block's sentinels to protocol errors, and is never modified.
// The first matching row applies. RepErrPolicy must appear only once; see DESIGN.md.
var outcomes = []outcome{
	{block.ErrCacheLost, wire.EIO, wire.RepErrPolicy, never},
	{block.ErrNotFound, wire.EIO, refusedUnknown, verify},
	{block.ErrPermission, wire.EPERM, refusedUnknown, verify},
	{block.ErrInvalid, wire.EINVAL, wire.RepErrInvalid, ""},
	{block.ErrTooLarge, wire.ENOSPC, wire.RepErrTooBig, ""}, // the protocol maps EFBIG to ENOSPC
	{block.ErrReadOnly, wire.EPERM, wire.RepErrInvalid, ""},
	{block.ErrExists, wire.EIO, wire.RepErrInvalid, ""},
	{block.ErrNoSpace, wire.ENOSPC, wire.RepErrPlatform, ""},
	{block.ErrUnsupported, wire.ENOTSUP, refusedUnsup, ""},
	{block.ErrFormat, wire.EIO, wire.RepErrPlatform, ""},
	{block.ErrPrecondition, wire.EIO, wire.RepErrPlatform, ""},
	{block.ErrIO, wire.EIO, wire.RepErrPlatform, ""},
	{block.ErrCorrupt, wire.EIO, wire.RepErrPlatform, ""},
	{block.ErrUnavailable, wire.EIO, wire.RepErrShutdown, later},
	{block.ErrInUse, wire.EIO, wire.RepErrPlatform, ""},
	{block.ErrStale, wire.ESHUTDOWN, wire.RepErrInvalid, ""},
	{block.ErrUnknown, wire.EIO, wire.RepErrShutdown, later},
	{block.ErrShutdown, wire.ESHUTDOWN, wire.RepErrShutdown, later},
	{block.ErrMoved, wire.EREMOTE, wire.RepErrShutdown, later},
}

// errnoOf returns the errno of a request's outcome, or EIO if no row matches.
func errnoOf(err error) uint32 {
	if err == nil {
		return 0
	}
	for _, o := range outcomes {
		if errors.Is(err, o.err) {
			return o.errno
		}
	}
	return wire.EIO
}

// refusalOf returns the option reply and message for an error of Exports. Another server's refusal
// is forwarded unchanged.
func refusalOf(err error) (reply uint32, text string) {
	if refused := (*client.RefusedError)(nil); errors.As(err, &refused) {
		return refused.Code, refused.Text
	}
	for _, o := range outcomes {
		if errors.Is(err, o.err) {
			return o.reply, err.Error() + o.advice
		}
	}
	return wire.RepErrPlatform, err.Error()
}

// policyRefusal returns the option reply and message for a peer that the port's policy does not
// admit. Neither code tells a client that its attachment is lost. The protocol forbids RepErrTLS
// once TLS has started.
func policyRefusal(reason error, secured bool) (reply uint32, text string) {
	if secured {
		return wire.RepErrPlatform, reason.Error() + "; renew the credentials, or get new ones with `gabion attach`"
	}
	return wire.RepErrTLS, reason.Error() + "; connect with the nbds:// URI or the qemu options that `gabion attach` prints"
}
