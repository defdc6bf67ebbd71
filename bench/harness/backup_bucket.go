package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit/s3test"
)

// compareInBucket compares Gabion in a distant bucket with Gabion in a near one, and with restic in the distant one.
func (b *backupBench) compareInBucket(ctx context.Context, c config, out io.Writer) error {
	var ratios [4][]float64
	for i := range c.rounds {
		near, first := b.round(ctx, b.inBucket(b.gabion, 0))
		far, second := b.round(ctx, b.inBucket(b.gabion, c.bucketDelay))
		theirs, third := b.round(ctx, b.inBucket(b.restic, c.bucketDelay))
		if err := errors.Join(first, second, third); err != nil {
			return err
		}
		fmt.Fprintf(out, "round %d/%d: gabion without and with the delay, and restic with it: backup %.2f, %.2f and %.2f s; restore %.2f, %.2f and %.2f s\n",
			i+1, c.rounds, near.backup, far.backup, theirs.backup, near.restore, far.restore, theirs.restore)
		for i, ratio := range []float64{near.backup / far.backup, near.restore / far.restore, theirs.backup / far.backup, theirs.restore / far.restore} {
			ratios[i] = append(ratios[i], ratio)
		}
	}
	fmt.Fprintf(out, "speed ÷ that without the delay: backup %.2f, restore %.2f (target ≥ 0.8)\n", median(ratios[0]), median(ratios[1]))
	fmt.Fprintf(out, "speed ÷ restic's: backup %.2f, restore %.2f (target ≥ 2)\n", median(ratios[2]), median(ratios[3]))
	return nil
}

// inBucket runs a program against a new MinIO server, behind a proxy that delays each request.
func (b *backupBench) inBucket(program backupProgram, delay time.Duration) backupProgram {
	return func(ctx context.Context, _ repository, restored string) (backupTimes, error) {
		s, err := s3test.Launch(b.scratch)
		if err != nil {
			return backupTimes{}, err
		}
		defer s.Stop()
		proxy := s.Proxy(func(*http.Request) { time.Sleep(delay) })
		defer proxy.Close()
		return program(ctx, repository{
			[]string{"--target", "s3://" + s.Bucket, "--endpoint", proxy.URL, "--credentials-file", s.CredentialsFile},
			[]string{"RESTIC_REPOSITORY=s3:" + proxy.URL + "/" + s.Bucket, "AWS_SHARED_CREDENTIALS_FILE=" + s.CredentialsFile},
		}, restored)
	}
}
