package compat

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/test/cluster"
)

// A release's disks have no layout records. rescue returns their data, but does not vouch for it.
func TestRescueOfReleasedDisks(t *testing.T) {
	eachRelease(t, func(t *testing.T, released *build) {
		s, err := cluster.Start(t.Context(), cluster.Options{Binary: released.binary.get(t), Dir: tempDir(t), Flags: []string{"--extent-size", "256KiB"}})
		check(t, err)
		t.Cleanup(s.Kill)
		uris, err := s.Volume(bounded(t), "db", "16MiB", "--replicas", "1")
		check(t, err)
		const off = groupSize + blockSize
		want := make([]byte, volumeSize)
		copy(want[off:], strings.Repeat("data", blockSize))
		conn := open(t, target(s, uris.Export()))
		_, err = conn.WriteAt(want[off:][:4*blockSize], off)
		check(t, errors.Join(err, conn.Flush(), conn.Close()))
		s.Kill()

		s.Binary = current.binary.get(t)
		file := filepath.Join(tempDir(t), "db.raw")
		out, err := s.CLI(bounded(t), "rescue", "assemble", "db", file, s.Disks[0])
		if cluster.ExitCode(err) != 1 || !strings.Contains(err.Error(), "16MiB unproven") || !strings.Contains(out, "format 1") {
			t.Fatalf("%v\n%s", err, out)
		}
		got, err := os.ReadFile(file + ".incomplete")
		if check(t, err); !bytes.Equal(got, want) {
			t.Error("the image differs from the volume")
		}
	})
}
