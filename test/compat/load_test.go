package compat

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
)

func seeded(t *testing.T) *rand.Rand {
	seed := rand.Uint64()
	if s := os.Getenv("GABION_SEED"); s != "" {
		var err error
		seed, err = strconv.ParseUint(s, 10, 64)
		testkit.Check(t, err)
	}
	t.Logf("to repeat: GABION_SEED=%d make compat SCENARIO=%s", seed, t.Name())
	return rand.New(rand.NewPCG(seed, 0))
}

// request sends one random request within [from, to). It logs a change and verifies a read.
func (v *volume) request(conn *client.Client, random *rand.Rand, from, to int64) (err error) {
	offset := from + random.Int64N((to-from)/blockSize)*blockSize
	length := min((1+random.Int64N(16))*blockSize, to-offset)
	data := make([]byte, length)
	switch kind := random.IntN(20); {
	case kind == 0:
		err = conn.Flush()
	case kind < 3:
		w := v.log.Zero(offset, length, false)
		if kind == 1 {
			err = conn.Trim(offset, length)
		} else {
			err = conn.Zero(offset, length, true)
		}
		w.Acked() // an error ends the test
	case kind < 9:
		r := v.log.Read(offset)
		if _, err = conn.ReadAt(data, offset); err == nil {
			err = r.Returned(data)
		}
	default:
		w := v.log.Write(offset, length, false)
		w.Fill(data)
		_, err = conn.WriteAt(data, offset)
		w.Acked()
	}
	if err != nil {
		return fmt.Errorf("a request to %s at offset %d: %w", v.name, offset, err)
	}
	return nil
}

// load sends verified requests in the background. None may fail. Each worker has an extent group
// of its own, because overlapping writes have no defined order when a client resends them.
type load struct {
	name     string
	conn     *client.Client
	ctx      context.Context // ends when a worker fails
	cancel   context.CancelFunc
	workers  *errgroup.Group
	answered [volumeSize / groupSize]atomic.Int64 // by worker
}

func (v *volume) startLoad(t *testing.T, conn *client.Client, random *rand.Rand) *load {
	ctx, cancel := context.WithCancel(t.Context())
	l := &load{name: v.name, conn: conn, cancel: cancel}
	l.workers, l.ctx = errgroup.WithContext(ctx)
	for i := range int64(len(l.answered)) {
		own := rand.New(rand.NewPCG(random.Uint64(), 0))
		l.workers.Go(func() error {
			// Paced, so that the load leaves the servers enough CPU on a small machine.
			for pace := time.Tick(10 * time.Millisecond); l.ctx.Err() == nil; <-pace {
				if err := v.request(conn, own, i*groupSize, (i+1)*groupSize); err != nil {
					return err
				}
				l.answered[i].Add(1)
			}
			return nil
		})
	}
	t.Cleanup(func() {
		conn.Abort()
		l.workers.Wait()
	})
	return l
}

// progress waits until every worker has had more requests answered.
func (l *load) progress(t *testing.T) {
	t.Helper()
	var goals [len(l.answered)]int64
	for i := range goals {
		goals[i] = l.answered[i].Load() + 10
	}
	testkit.Succeeds(t, timeout, func() error {
		if l.ctx.Err() != nil {
			t.Fatal(context.Cause(l.ctx))
		}
		for i, goal := range goals {
			if l.answered[i].Load() < goal {
				return fmt.Errorf("requests to extent group %d of %s are not answered", i, l.name)
			}
		}
		return nil
	})
}

// stop ends the load and its connection.
func (l *load) stop(t *testing.T) {
	t.Helper()
	l.progress(t)
	l.cancel()
	testkit.Check(t, l.workers.Wait())
	testkit.Check(t, l.conn.Close())
}
