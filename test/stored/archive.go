// Package stored keeps the files that each release has written, so that a test of them needs neither
// the git history nor an old binary. See README.md.
package stored

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"

	"github.com/klauspost/compress/zstd"

	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// The files of an archive, at the paths where Isolate provides room for them. The servers record
// these paths, and their ports, in the Raft log.
const (
	// Root is a directory that every Linux system has, and that holds no source tree.
	Root = "/var/opt"
	// Expected has a raw image of each volume and snapshot, under its name.
	Expected = Root + "/expected"
	// RaftDir has the log of the last server that ran.
	RaftDir = Root + "/n1/data/raft"
	// Replayed is a metadata snapshot of the state to which the release replays that log.
	Replayed = Root + "/metadata.snapshot"
	// MetadataBackup is absent before 0.2.0.
	MetadataBackup = Root + "/metadata.backup"
	// BackupList is a JSON list of Backup.
	BackupList = Root + "/backups.json"
)

// Backup is one backup in an archive.
type Backup struct {
	ID       string
	Snapshot string   // whose content it has
	Target   []string // the flags that name its repository
}

// Spec describes the three servers of an archive.
func Spec(binary string) rig.Spec {
	spec := rig.Spec{Binary: binary, Dir: Root}
	for _, n := range []int{7400, 7410, 7420} {
		ports := &cluster.Ports{Metadata: n, Raft: n + 1, Replica: n + 2, NBD: n + 3, HTTP: n + 4}
		spec.Overrides = append(spec.Overrides, cluster.Options{Ports: ports})
	}
	return spec
}

// Archive returns the path of a release's archive in this package's directory.
func Archive(commit string) string { return fmt.Sprintf("testdata/%.7s.tar.zst", commit) }

// window spans all files of an archive, whose replicas and images repeat each other.
const window = 64 << 20

// Pack returns an archive of Root. It needs GNU tar, because archive/tar does not keep holes.
func Pack() ([]byte, error) {
	files, err := tar(nil, "--create", "--sparse", "--sort=name", "--owner=0", "--group=0", "--numeric-owner",
		"--exclude=server.log", "--exclude=*.sock", ".")
	if err != nil {
		return nil, err
	}
	z, err := zstd.NewWriter(nil, zstd.WithEncoderLevel(zstd.SpeedBestCompression), zstd.WithWindowSize(window))
	if err != nil {
		return nil, err
	}
	return z.EncodeAll(files, nil), z.Close()
}

// Unpack extracts an archive into Root.
func Unpack(archive []byte) error {
	z, err := zstd.NewReader(bytes.NewReader(archive))
	if err != nil {
		return err
	}
	defer z.Close()
	_, err = tar(z, "--extract")
	return err
}

func tar(input io.Reader, args ...string) ([]byte, error) {
	var diagnostics bytes.Buffer
	cmd := exec.Command("tar", append([]string{"--file=-", "--directory=" + Root}, args...)...)
	cmd.Stdin, cmd.Stderr = input, &diagnostics
	out, err := cmd.Output()
	if err != nil {
		return nil, fmt.Errorf("tar %s: %w: %s", args[0], err, &diagnostics)
	}
	return out, nil
}

// Expect records the content of a volume or snapshot, as a sparse file.
func Expect(name string, content []byte) error {
	const blockSize = 4096
	if err := os.MkdirAll(Expected, 0o700); err != nil {
		return err
	}
	f, err := os.Create(filepath.Join(Expected, name))
	if err != nil {
		return err
	}
	for offset := 0; offset < len(content) && err == nil; offset += blockSize {
		if block := content[offset:][:blockSize]; bytes.Count(block, []byte{0}) < blockSize {
			_, err = f.WriteAt(block, int64(offset))
		}
	}
	return errors.Join(err, f.Truncate(int64(len(content))), f.Close())
}
