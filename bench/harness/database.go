package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"time"

	"github.com/gabion-storage/gabion/bench/internal/peer"
	"github.com/gabion-storage/gabion/bench/internal/postgres"
)

const (
	databaseVolume  = 64 * gib // thin
	databaseClients = 4
)

// databaseRound is the rate of one run of pgbench, and what a transaction has cost one replica.
type databaseRound struct{ rate, kib, flushes float64 }

// runDatabase compares PostgreSQL on a volume that is backed up before each round with PostgreSQL
// on a volume that is never backed up.
func runDatabase(ctx context.Context, c config, s *storage, out io.Writer) (err error) {
	g, err := startCluster(ctx, s, cmp.Or(c.replicas, 3), &peer.Gabion{Binary: c.binary, IOMode: cmp.Or(c.mode, "direct")})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, g.close()) }()
	const plain, saved = 0, 1
	var databases [2]*postgres.Database
	defer func() {
		for _, d := range databases {
			if d != nil {
				err = errors.Join(err, d.Close())
			}
		}
	}()
	for i, name := range []string{plain: "plain", saved: "saved"} {
		v, err := g.Create(ctx, name, databaseVolume)
		if err == nil {
			databases[i], err = postgres.Start(ctx, job(v.Target().Options).value("uri"), cmp.Or(c.size, usualSize))
		}
		if err != nil {
			return err
		}
	}
	var rates, bytes, flushes []float64
	for i := range c.rounds {
		if err := g.command(ctx, "backup", "create", "saved", "--init", "--target", filepath.Join(g.disks.dir, "backups")); err != nil {
			return err
		}
		var r [2]databaseRound
		for _, n := range []int{i % 2, 1 - i%2} { // they take turns in going first
			if r[n], err = g.transact(ctx, databases[n], cmp.Or(c.length, 5*time.Second)); err != nil {
				return err
			}
		}
		fmt.Fprintf(out, "round %d/%d: without backups %v; between backups %v\n", i+1, c.rounds, r[plain], r[saved])
		rates, bytes = append(rates, r[saved].rate/r[plain].rate), append(bytes, quotient(r[saved].kib, r[plain].kib))
		flushes = append(flushes, quotient(r[saved].flushes, r[plain].flushes))
	}
	fmt.Fprintf(out, "between backups ÷ without: rate %.2f (target ≥ 0.95), bytes %.2f and flushes %.2f (target ≤ 1.1)\n", median(rates), median(bytes), median(flushes))
	return nil
}

func (c *ownCluster) transact(ctx context.Context, d *postgres.Database, length time.Duration) (databaseRound, error) {
	var transactions int
	spent, err := c.costOf(func() (err error) {
		transactions, err = d.Transact(ctx, databaseClients, length)
		return err
	})
	shares := float64(transactions * len(c.Servers))
	return databaseRound{float64(transactions) / spent.took.Seconds(), (spent.readBytes + spent.writtenBytes) / 1024 / shares, spent.flushes / shares}, err
}

func (r databaseRound) String() string {
	return fmt.Sprintf("%.0f transactions/s, %.1f KiB and %.2f flushes each", r.rate, r.kib, r.flushes)
}
