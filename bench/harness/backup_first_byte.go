package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit/s3test"
	"github.com/gabion-storage/gabion/nbd/client"
)

// firstByte measures, in a distant bucket, the time from a command to the first byte of a live restore
// and of an attached backup. It also compares the fill with an ordinary restore into a volume.
func (b *backupBench) firstByte(ctx context.Context, c config, out io.Writer) error {
	if err := os.MkdirAll(b.scratch, 0o700); err != nil {
		return err
	}
	s, err := s3test.Launch(b.scratch)
	if err != nil {
		return err
	}
	defer s.Stop()
	proxy := s.Proxy(func(*http.Request) { time.Sleep(c.bucketDelay) })
	defer proxy.Close()
	target := fmt.Appendf(nil, "targets: {default: {url: 's3://%s', init: true, endpoint: '%s', credentials-file: %s, key-file: %s}}\n", s.Bucket, proxy.URL, s.CredentialsFile, b.key)
	if err := errors.Join(os.WriteFile(b.targets, target, 0o600), b.run(ctx, "backup", "create", "image")); err != nil {
		return err
	}
	var seconds [4][]float64
	for range c.rounds {
		for i, step := range []func() error{
			func() error { return b.readAttached(ctx, s, proxy.URL) },
			func() error { return b.readLive(ctx) },
			func() error { return b.run(ctx, "snapshot", "create", "live", "filled", "--timeout", "1h") }, // it waits for the fill
			func() error { return b.run(ctx, "backup", "restore", "image", "whole") },
		} {
			began := time.Now()
			if err := step(); err != nil {
				return err
			}
			seconds[i] = append(seconds[i], time.Since(began).Seconds())
		}
		err := errors.Join(b.run(ctx, "detach", "live"), b.run(ctx, "snapshot", "delete", "filled"), b.run(ctx, "volume", "delete", "live"), b.run(ctx, "volume", "delete", "whole"))
		if err = errors.Join(err, b.server.PurgeDeleted(ctx)); err != nil {
			return err
		}
	}
	fmt.Fprintf(out, "first byte: attached backup %.2f s, live restore %.2f s (target ≤ 5)\n", median(seconds[0]), median(seconds[1]))
	fmt.Fprintf(out, "speed of the whole live restore ÷ that of an ordinary one: %.2f\n", median(seconds[3])/(median(seconds[1])+median(seconds[2])))
	return nil
}

func (b *backupBench) run(ctx context.Context, args ...string) error {
	_, err := b.server.CLI(ctx, args...)
	return err
}

func (b *backupBench) readLive(ctx context.Context) error {
	if err := b.run(ctx, "backup", "restore", "image", "live", "--live"); err != nil {
		return err
	}
	u, err := b.server.Attach(ctx, "live")
	if err != nil {
		return err
	}
	return readLastBlock(ctx, u.TCP)
}

func (b *backupBench) readAttached(ctx context.Context, s *s3test.Server, endpoint string) error {
	cmd := exec.CommandContext(ctx, b.server.Binary, "backup", "attach", "image",
		"--target", "s3://"+s.Bucket, "--endpoint", endpoint, "--credentials-file", s.CredentialsFile, "--key-file", b.key)
	out, err := cmd.StdoutPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		return err
	}
	uri, _ := bufio.NewReader(out).ReadString('\n') // ParseURI refuses an empty line
	return errors.Join(readLastBlock(ctx, strings.TrimSpace(uri)), cmd.Process.Signal(os.Interrupt), cmd.Wait())
}

// readLastBlock reads what a fill reaches last.
func readLastBlock(ctx context.Context, uri string) error {
	target, err := client.ParseURI(uri)
	if err != nil {
		return err
	}
	conn, err := client.Dial(ctx, target, client.Config{})
	if err != nil {
		return err
	}
	_, err = conn.ReadAt(make([]byte, 4096), conn.Export().Size-4096)
	return errors.Join(err, conn.Close())
}
