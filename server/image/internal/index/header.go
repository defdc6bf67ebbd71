package index

import (
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
)

// Size is the volume's size as the header has it, in bytes. It never waits.
func (x *Index) Size() int64 { return x.size.Load() }

// Generation is the sealed generation. It never waits.
func (x *Index) Generation() block.Generation { return block.Generation(x.generation.Load()) }

// Header returns the durable header. It waits for a running write of the file.
func (x *Index) Header() Header {
	x.turn.Lock()
	defer x.turn.Unlock()
	return x.header
}

// Sealed reports whether the image was ever sealed.
func (x *Index) Sealed() bool { return x.Header().Sealed() }

// SetLayoutCurrent durably records whether the image's layout record is current.
func (x *Index) SetLayoutCurrent(current bool) error {
	x.turn.Lock()
	defer x.turn.Unlock()
	h := x.header
	if h.LayoutCurrent = current; h == x.header {
		return nil
	}
	return x.writeHeader(h)
}

// Seal durably raises the generation; see Image.Seal. Unless g is stale, it first calls accepted.
func (x *Index) Seal(g, admitted block.Generation, accepted func()) error {
	x.turn.Lock()
	defer x.turn.Unlock()
	h := x.header
	if g < h.Generation {
		return fmt.Errorf("seal volume %s at generation %d: %w: disk %s has seen %d", x.name, g, block.ErrStale, x.disk.Name, h.Generation)
	}
	accepted()
	if g == h.Generation {
		return nil
	}
	if h.Generation = g; h.Content >= admitted {
		h.Content = g
	}
	if err := x.writeHeader(h); err != nil {
		return fmt.Errorf("seal volume %s: %w", x.name, err)
	}
	x.sealed()
	x.generation.Store(uint64(g))
	return nil
}

// Grow durably increases the size. An equal size is a no-op, and a smaller one is ErrInvalid.
func (x *Index) Grow(size int64) error {
	x.turn.Lock()
	defer x.turn.Unlock()
	switch now := x.Size(); {
	case size < now:
		return fmt.Errorf("%w: from %d to %d bytes; a volume cannot shrink", block.ErrInvalid, now, size)
	case size == now:
		return nil
	}
	if err := x.storage.Extend(size, x.LastPresent(size), x.giveUpTruncated); err != nil {
		return err
	}
	h := x.header
	h.Size = size
	if err := x.writeHeader(h); err != nil {
		return err
	}
	x.mu.Lock()
	x.resize(size)
	x.mu.Unlock()
	x.size.Store(size)
	return nil
}

// sealedAt returns an error unless g is the sealed generation. Called with turn held.
func (x *Index) sealedAt(g block.Generation) error {
	switch sealed := x.header.Generation; {
	case g < sealed:
		return fmt.Errorf("%w: disk %s has seen generation %d", block.ErrStale, x.disk.Name, sealed)
	case g > sealed:
		return fmt.Errorf("%w: sealed at generation %d only", block.ErrPrecondition, sealed)
	}
	return nil
}

// RaiseStamp durably raises the stamp. If that changes it and admitted is not 0, the content
// becomes older than admitted.
func (x *Index) RaiseStamp(s block.Stamp, admitted block.Generation) error {
	x.turn.Lock()
	defer x.turn.Unlock()
	h := x.header
	if h.Stamp >= s {
		return nil
	}
	if h.Stamp = s; admitted > 0 {
		h.Content = min(h.Content, admitted-1)
	}
	if err := x.disk.Queue.RunIndex(func() error { return x.writeHeader(h) }); err != nil {
		return fmt.Errorf("store the stamp of volume %s: %w", x.name, err)
	}
	return nil
}
