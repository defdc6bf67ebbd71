package compat

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// rescue returns the data of a release's disks. It vouches for it only if they have layout records.
func TestRescueOfReleasedDisks(t *testing.T) {
	eachReleaseInParallel(t, func(t *testing.T, released *build) {
		s := rig.New(rig.Spec{Binary: released.binary.get(t), DetectsType: true, Flags: []string{"--extent-size", "256KiB"}}).Add(t)
		uris, err := s.Volume(bounded(t), "db", "16MiB", "--replicas", "1")
		testkit.Check(t, err)
		const off = groupSize + blockSize
		want := make([]byte, volumeSize)
		copy(want[off:], strings.Repeat("data", blockSize))
		conn := open(t, target(s, uris.Export()))
		_, err = conn.WriteAt(want[off:][:4*blockSize], off)
		testkit.Check(t, errors.Join(err, conn.Flush(), conn.Close()))
		s.Kill()

		s.Binary = current.binary.get(t)
		file := filepath.Join(tempDir(t), "db.raw")
		out, err := s.CLI(bounded(t), "rescue", "assemble", "db", file, s.Disks[0])
		if !released.lacks(t, "rescue assemble") {
			testkit.Check(t, err)
		} else if file += ".incomplete"; cluster.ExitCode(err) != 1 || !strings.Contains(err.Error(), "16MiB unproven") || !strings.Contains(out, "format 1") {
			t.Fatalf("%v\n%s", err, out)
		}
		got, err := os.ReadFile(file)
		if testkit.Check(t, err); !bytes.Equal(got, want) {
			t.Error("the image differs from the volume")
		}
	})
}
