package compat

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/cluster"
)

// olderData follows the data that a release wrote without checksums through an upgrade.
type olderData struct {
	*populated
	volumes   []*volume
	differing int64 // the offset of the block in which n2's replica of the snapshot is wrong
}

func wrongBlock() []byte { return bytes.Repeat([]byte("X"), blockSize) }

// withoutChecksums makes one replica of the snapshot differ. It returns nil if the release has
// checksums.
func (p *populated) withoutChecksums(t *testing.T) *olderData {
	if p.level(t) >= 9 {
		return nil
	}
	return &olderData{p, slices.Clone(p.all), p.snapshot.corrupt(t, p.servers[1])}
}

func (v *volume) path(s *cluster.Server, file string) string {
	return filepath.Join(s.Disks[0], "volumes", v.uris.VolumeID(), file)
}

// corrupt overwrites the first block of a replica that has data, and returns its offset.
func (v *volume) corrupt(t *testing.T, s *cluster.Server) int64 {
	t.Helper()
	content, err := os.ReadFile(v.path(s, "head.img"))
	testkit.Check(t, err)
	offset := int64(len(content)-len(bytes.TrimLeft(content, "\x00"))) / blockSize * blockSize
	image, err := os.OpenFile(v.path(s, "head.img"), os.O_WRONLY, 0)
	testkit.Check(t, err)
	_, err = image.WriteAt(wrongBlock(), offset)
	testkit.Check(t, errors.Join(err, image.Sync(), image.Close()))
	return offset
}

// requireChecksums waits until the cluster has added checksums by itself, and checks their effect.
func (o *olderData) requireChecksums(t *testing.T) {
	if o == nil {
		return
	}
	for _, v := range o.volumes {
		testkit.Succeeds(t, timeout, func() error {
			if state := v.state(t).GetVolume().GetIntegrity(); !state.GetComplete() {
				return fmt.Errorf("%s lacks checksums: %v", v.name, state)
			}
			return nil
		})
	}
	saved, err := os.ReadFile(o.snapshot.path(o.servers[1], "minority.img"))
	testkit.Check(t, err)
	if !bytes.HasPrefix(saved[o.differing:], wrongBlock()) {
		t.Errorf("minority.img lacks the outvoted block at %d", o.differing)
	}
	for _, v := range []*volume{o.idle, o.snapshot} {
		n1 := o.servers[0]
		v.move(t, n1)
		offset := v.corrupt(t, n1)
		v.verifyAt(t, n1)
		testkit.Succeeds(t, timeout, func() error {
			content, err := os.ReadFile(v.path(n1, "head.img"))
			if err == nil && bytes.HasPrefix(content[offset:], wrongBlock()) {
				return fmt.Errorf("%s is not repaired at %d", v.name, offset)
			}
			return err
		})
	}
}
