package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"

	"github.com/gabion-storage/gabion/nbd/client"
)

// An hour of a database rewrites 2.3% of its pages, all over the volume.
const (
	databasePage     = 8 << 10
	pagesPerThousand = 23
	scatteredHours   = 3
)

// scattered reports how much both repositories grow with the changes of some hours.
func (b *backupBench) scattered(ctx context.Context, out io.Writer) (err error) {
	ours, theirs := filepath.Join(b.scratch, "gabion"), filepath.Join(b.scratch, "restic")
	defer func() { err = errors.Join(err, os.RemoveAll(b.scratch)) }()
	if err := errors.Join(os.MkdirAll(ours, 0o700), b.runRestic(ctx, inDirectory(theirs), "init")); err != nil {
		return err
	}
	backUp := func() (stored [2]int64, err error) {
		_, failed := b.server.CLI(ctx, "backup", "create", "image", "--init", "--target", ours, "--key-file", b.key)
		err = errors.Join(failed, b.runRestic(ctx, inDirectory(theirs), "backup", filepath.Base(b.image)))
		return stored, errors.Join(err, addSizes(ours, &stored[0]), addSizes(theirs, &stored[1]))
	}
	before, err := backUp()
	var after [2]int64
	var changed int64
	for hour := byte(1); hour <= scatteredHours && err == nil; hour++ {
		if err = b.rewritePages(ctx, rand.NewChaCha8([32]byte{hour}), &changed); err == nil {
			after, err = backUp()
		}
	}
	if err == nil {
		fmt.Fprintf(out, "stored ÷ changed, in %d backups of scattered pages: gabion %.2f, restic %.2f\n",
			scatteredHours, float64(after[0]-before[0])/float64(changed), float64(after[1]-before[1])/float64(changed))
	}
	return err
}

// rewritePages makes one hour's changes to the image and to the volume, and adds their bytes.
func (b *backupBench) rewritePages(ctx context.Context, random *rand.ChaCha8, changed *int64) (err error) {
	u, err := b.server.Attach(ctx, "image")
	if err != nil {
		return err
	}
	target, err := client.ParseURI(u.TCP)
	if err != nil {
		return err
	}
	volume, err := client.Dial(ctx, target, client.Config{})
	if err != nil {
		return err
	}
	defer volume.Abort()
	image, err := os.OpenFile(b.image, os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, image.Close()) }()
	page, pages := make([]byte, databasePage), int(volume.Export().Size/databasePage)
	for _, n := range rand.New(random).Perm(pages)[:pages*pagesPerThousand/1000] {
		_, _ = random.Read(page)
		for _, to := range []io.WriterAt{image, volume} {
			if _, err := to.WriteAt(page, int64(n)*databasePage); err != nil {
				return err
			}
		}
		*changed += databasePage
	}
	if err := volume.Close(); err != nil {
		return err
	}
	_, err = b.server.CLI(ctx, "detach", "image")
	return err
}

func addSizes(dir string, sum *int64) error {
	return filepath.WalkDir(dir, func(_ string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		info, err := entry.Info()
		if err == nil {
			*sum += info.Size()
		}
		return err
	})
}
