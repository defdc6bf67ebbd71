package chain

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/internal/crc32c"
	"github.com/gabion-storage/gabion/server/vfs"
)

const (
	manifestFormat = 1
	maxManifest    = 64 << 20 // bytes
)

var (
	manifestMagic = [8]byte{'G', 'A', 'B', 'I', 'O', 'N', 'C', 'H'}
	manifestFiles = copiesOf("manifest")

	errManifest = fmt.Errorf("%w: no valid manifest", block.ErrCorrupt)
)

// manifest is the durable state of a chain. Its fixed parts are stored as they are declared.
type manifest struct {
	manifestHeader
	layers []layerManifest
}

type manifestHeader struct {
	Magic    [8]byte
	Format   uint32
	Version  uint64
	Last     Number
	Layers   uint32
	UsesBase bool

	Progress, BaseRevision uint64
}

type layerManifest struct {
	layerHeader
	segments []segmentHeader
}

type layerHeader struct {
	Number          Number
	Volume          block.UUID
	Deleted, Broken bool
	LogEnd          int64
	Journal         Number
	JournalOff      int64
	JournalPages    uint32
	Revision        uint64
	Segments        uint32
}

type segmentHeader struct {
	Number Number
	Pages  uint32
}

func (m manifest) encode() []byte {
	m.Magic, m.Format, m.Layers = manifestMagic, manifestFormat, uint32(len(m.layers))
	p, _ := binary.Append(nil, le, m.manifestHeader) // fails only for types without a fixed size
	for _, l := range m.layers {
		l.Segments = uint32(len(l.segments))
		p, _ = binary.Append(p, le, l.layerHeader)
		p, _ = binary.Append(p, le, l.segments)
	}
	return le.AppendUint32(p, crc32c.Checksum(p))
}

// decodeManifest returns ErrCorrupt, or ErrFormat for an intact manifest of a newer format.
func decodeManifest(p []byte) (m manifest, err error) {
	end := len(p) - 4
	if end < 0 || le.Uint32(p[end:]) != crc32c.Checksum(p[:end]) {
		return m, errManifest
	}
	r := bytes.NewReader(p[:end])
	if binary.Read(r, le, &m.manifestHeader) != nil || m.Magic != manifestMagic {
		return m, errManifest
	}
	if m.Format != manifestFormat {
		return m, fmt.Errorf("%w: snapshot format %d, but this server supports %d; use a newer server", block.ErrFormat, m.Format, manifestFormat)
	}
	for range m.Layers {
		var l layerManifest
		if binary.Read(r, le, &l.layerHeader) != nil || int(l.Segments) > r.Len() ||
			!validOffset(l.LogEnd) || !validOffset(l.JournalOff) || l.JournalPages > maxJournal {
			return m, errManifest
		}
		l.segments = make([]segmentHeader, l.Segments)
		if binary.Read(r, le, l.segments) != nil {
			return m, errManifest
		}
		m.layers = append(m.layers, l)
	}
	return m, nil
}

// HasManifestFile reports whether a chain's directory has a manifest, valid or not.
func HasManifestFile(dir vfs.Dir) (bool, error) {
	for _, name := range manifestFiles {
		if _, err := dir.Stat(name); !errors.Is(err, block.ErrNotFound) {
			return err == nil, err
		}
	}
	return false, nil
}

// readManifest returns the newer valid copy, and whether the other one equals it.
func (d *directory) readManifest(dir vfs.Dir) (newest manifest, equal bool, err error) {
	for _, name := range manifestFiles {
		var p []byte
		_, err := d.readTwice(func() (err error) {
			p, err = vfs.ReadFile(dir, name, maxManifest)
			return err
		})
		if err != nil && !errors.Is(err, block.ErrTooLarge) {
			return manifest{}, false, err
		}
		switch m, err := decodeManifest(p); {
		case errors.Is(err, block.ErrFormat):
			return manifest{}, false, err
		case err == nil && m.Version >= newest.Version:
			newest, equal = m, m.Version == newest.Version
		}
	}
	if newest.Version == 0 {
		return manifest{}, false, errManifest
	}
	return newest, equal, nil
}

// writeManifest durably replaces both copies. After an error, either neither has changed or the
// device has failed.
func (d *directory) writeManifest(dir vfs.Dir, m manifest) error {
	if err := d.writeCopies(dir, m.encode()); err != nil {
		return d.Device.WriteFailed(err)
	}
	return d.Device.Sync(func() error {
		if err := dir.Sync(); err != nil { // the names of new logs and segments
			return err
		}
		for _, name := range manifestFiles {
			if err := dir.Rename(name+vfs.NewSuffix, dir, name); err != nil {
				return err
			}
		}
		return dir.Sync()
	})
}

// writeCopies durably writes both manifests under their temporary names. It starts the write-back of
// both before it syncs one, so that they share a commit of the file system's journal.
func (d *directory) writeCopies(dir vfs.Dir, p []byte) error {
	var files []vfs.File
	for _, name := range manifestFiles {
		f, err := dir.Open(name+vfs.NewSuffix, vfs.Create)
		if err != nil {
			return err
		}
		defer f.Close()
		if _, err := f.WriteAt(p, 0); err != nil {
			return err
		}
		if err := f.Truncate(int64(len(p))); err != nil {
			return err
		}
		f.StartWriteBack(0, int64(len(p)))
		files = append(files, f)
	}
	for _, f := range files {
		if err := d.Device.Sync(f.Sync); err != nil {
			return err
		}
	}
	return nil
}
