package main

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/bench/internal/peer"
	"github.com/gabion-storage/gabion/test/cluster"
)

// backupBench compares full backups and restores with restic's. Both programs compress, encrypt
// with the same key file, and use a new directory on the same disk in every round.
type backupBench struct {
	server     *cluster.Server
	image, key string // files
	targets    string // the servers' file
	digest     []byte // of the image
	scratch    string // holds the repository and the restored image of one round
}

// repository is where a program stores its backups.
type repository struct {
	gabion []string // the flags
	restic []string // the environment
}

func inDirectory(dir string) repository {
	return repository{[]string{"--target", dir}, []string{"RESTIC_REPOSITORY=" + dir}}
}

// backupProgram makes a full backup of the image, and restores it to a file.
type backupProgram func(ctx context.Context, to repository, restored string) (backupTimes, error)

type backupTimes struct{ backup, restore float64 } // in seconds

func runBackup(ctx context.Context, c config, s *storage, out io.Writer) (err error) {
	targets := filepath.Join(s.dir, "targets.yaml")
	if err := os.WriteFile(targets, []byte("targets: {}\n"), 0o600); err != nil {
		return err
	}
	g, err := startCluster(ctx, s, cmp.Or(c.replicas, 1), &peer.Gabion{Binary: c.binary, IOMode: cmp.Or(c.mode, "buffered"), ServerFlags: []string{"--backup-targets", targets}})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, g.close()) }()
	disk, err := g.disks.New(ctx)
	if err != nil {
		return err
	}
	b := backupBench{server: g.Servers[0], targets: targets, image: filepath.Join(disk, "image"), key: filepath.Join(disk, "key"), scratch: filepath.Join(disk, "scratch")}
	if err := b.prepare(ctx, cmp.Or(c.size, gib)/mib, len(g.Servers)); err != nil {
		return err
	}
	fmt.Fprintln(out, peer.FirstLine("restic", "version"))
	if c.bucketDelay > 0 {
		if err := b.compareInBucket(ctx, c, out); err != nil {
			return err
		}
		return b.firstByte(ctx, c, out)
	}
	var backups, restores []float64
	for i := range c.rounds {
		ours, first := b.round(ctx, b.gabion)
		theirs, second := b.round(ctx, b.restic)
		if err := errors.Join(first, second); err != nil {
			return err
		}
		fmt.Fprintf(out, "round %d/%d: gabion and restic: backup %.2f and %.2f s; restore %.2f and %.2f s\n",
			i+1, c.rounds, ours.backup, theirs.backup, ours.restore, theirs.restore)
		backups, restores = append(backups, theirs.backup/ours.backup), append(restores, theirs.restore/ours.restore)
	}
	fmt.Fprintf(out, "speed ÷ restic's: backup %.2f, restore %.2f (target ≥ 1.5)\n", median(backups), median(restores))
	return b.scattered(ctx, out)
}

// prepare writes the key and the image, and imports the image as a volume.
func (b *backupBench) prepare(ctx context.Context, mebibytes int64, replicas int) error {
	f, err := os.Create(b.image)
	if err != nil {
		return err
	}
	digest := sha256.New()
	err = errors.Join(writeImage(io.MultiWriter(f, digest), mebibytes), f.Close(), os.WriteFile(b.key, []byte("the key of the benchmark's backups\n"), 0o600))
	if err != nil {
		return err
	}
	b.digest = digest.Sum(nil)
	_, err = b.server.CLI(ctx, "volume", "import", "image", b.image, "--replicas", fmt.Sprint(replicas))
	return err
}

// writeImage writes random bytes and random hexadecimal text in turns, so that the image compresses
// to about three quarters and has no duplicates.
func writeImage(w io.Writer, mebibytes int64) error {
	random, data := rand.NewChaCha8([32]byte{}), make([]byte, mib)
	for i := range mebibytes {
		_, _ = random.Read(data)
		piece := data
		if i%2 == 1 {
			piece = hex.AppendEncode(nil, data[:mib/2])
		}
		if _, err := w.Write(piece); err != nil {
			return err
		}
	}
	return nil
}

// round runs one program's backup and restore, and checks the restored image.
func (b *backupBench) round(ctx context.Context, program backupProgram) (t backupTimes, err error) {
	dir, restored := filepath.Join(b.scratch, "repository"), filepath.Join(b.scratch, "image")
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return t, err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(b.scratch)) }()
	if t, err = program(ctx, inDirectory(dir), restored); err != nil {
		return t, err
	}
	f, err := os.Open(restored)
	if err != nil {
		return t, err
	}
	defer f.Close()
	digest := sha256.New()
	if _, err = io.Copy(digest, f); err == nil && !bytes.Equal(digest.Sum(nil), b.digest) {
		err = errors.New("the restored image differs from the original")
	}
	return t, err
}

func (b *backupBench) gabion(ctx context.Context, to repository, restored string) (t backupTimes, err error) {
	target := append([]string{"--key-file", b.key, "-o", "json"}, to.gabion...)
	began := time.Now()
	answer, err := b.server.CLI(ctx, append([]string{"backup", "create", "image", "--init", "--full"}, target...)...)
	if err != nil {
		return t, err
	}
	t.backup = time.Since(began).Seconds()
	var backup struct {
		ID string `json:"id"`
	}
	if err := json.Unmarshal([]byte(answer), &backup); err != nil {
		return t, err
	}
	began = time.Now()
	_, err = b.server.CLI(ctx, append([]string{"backup", "restore", backup.ID, "--file", restored}, target...)...)
	t.restore = time.Since(began).Seconds()
	return t, err
}

func (b *backupBench) restic(ctx context.Context, to repository, restored string) (t backupTimes, err error) {
	restic := func(args ...string) (seconds float64, err error) {
		began := time.Now()
		err = b.runRestic(ctx, to, args...)
		return time.Since(began).Seconds(), err
	}
	if _, err = restic("init"); err == nil {
		t.backup, err = restic("backup", filepath.Base(b.image))
	}
	if err == nil {
		t.restore, err = restic("restore", "latest", "--target", filepath.Dir(restored))
	}
	return t, err
}

func (b *backupBench) runRestic(ctx context.Context, to repository, args ...string) error {
	// In the image's directory, restic stores the image under its base name. It has as many connections as Gabion's widest window.
	common := []string{"restic", "--password-file", b.key, "--no-cache", "--quiet", "--option", "s3.connections=64"}
	return peer.Run(ctx, "env", slices.Concat([]string{"--chdir", filepath.Dir(b.image)}, to.restic, common, args)...)
}
