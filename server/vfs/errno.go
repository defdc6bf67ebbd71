package vfs

import (
	"errors"
	"syscall"

	"github.com/gabion-storage/gabion/internal/block"
)

// OpError describes a failed operation: its name, the file, the sentinel and the system's error.
type OpError struct {
	Op, Name string
	Kind     error // a sentinel of package block, or ErrWouldBlock
	Cause    error
}

func (e *OpError) Error() string {
	if e.Cause == nil {
		return e.Op + " " + e.Name + ": " + e.Kind.Error()
	}
	return e.Op + " " + e.Name + ": " + e.Cause.Error()
}

// Unwrap lets errors.Is find both the sentinel and the errno.
func (e *OpError) Unwrap() []error {
	if e.Cause == nil {
		return []error{e.Kind}
	}
	return []error{e.Kind, e.Cause}
}

// kinds maps an errno to a sentinel. Any other errno maps to ErrIO.
var kinds = map[syscall.Errno]error{
	syscall.ENOENT:     block.ErrNotFound,
	syscall.ENOTDIR:    block.ErrNotFound,
	syscall.EEXIST:     block.ErrExists,
	syscall.ENOTEMPTY:  block.ErrExists,
	syscall.ENOSPC:     block.ErrNoSpace,
	syscall.EDQUOT:     block.ErrNoSpace,
	syscall.EFBIG:      block.ErrTooLarge,
	syscall.EINVAL:     block.ErrInvalid,
	syscall.ELOOP:      block.ErrInvalid,
	syscall.EOPNOTSUPP: block.ErrUnsupported,
	syscall.ENOSYS:     block.ErrUnsupported,
	syscall.EXDEV:      block.ErrUnsupported,
	syscall.ENOTTY:     block.ErrUnsupported,
	syscall.EAGAIN:     ErrWouldBlock,
	syscall.EMFILE:     block.ErrUnavailable,
	syscall.ENFILE:     block.ErrUnavailable,
	syscall.ENOMEM:     block.ErrUnavailable, // includes cgroup limits; but see wrapSync
}

// wrap converts a non-nil error to an OpError.
func wrap(op, name string, err error) error {
	if err == nil {
		return nil
	}
	kind := block.ErrIO
	if errno, ok := errors.AsType[syscall.Errno](err); ok {
		if k, ok := kinds[errno]; ok {
			kind = k
		}
	}
	return &OpError{Op: op, Name: name, Kind: kind, Cause: err}
}

// wrapSync is wrap for a sync. A sync also reports earlier write-back failures, so even ENOMEM may
// mean lost data.
func wrapSync(op, name string, err error) error {
	if errors.Is(err, syscall.ENOMEM) {
		return &OpError{Op: op, Name: name, Kind: block.ErrIO, Cause: err}
	}
	return wrap(op, name, err)
}
