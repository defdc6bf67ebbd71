package cluster_test

import (
	"errors"
	"fmt"
	"io"
	"iter"
	"maps"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/test/checker"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// kill -9 at random moments under load. Every acknowledged byte survives, since the host stayed up.
// Unacknowledged writes read as old or new data, never as unrelated data.
func TestKillUnderLoad(t *testing.T) {
	t.Parallel()
	inBothIOModes(t, killUnderLoad)
}

func killUnderLoad(t *testing.T, spec rig.Spec) {
	random := seeded(t)
	s := rig.New(spec).Add(t)
	var loads []*load
	for i, durability := range []string{"flush", "flush", "write-through"} {
		name := fmt.Sprintf("v%d", i)
		u := volume(t, s, name, "24MiB", "--durability", durability)
		connect(t, s, u).Close() // opens it for the first time
		l := newLoad(t, name, u, durability == "write-through")
		l.epoch = show(t, s, name).CacheEpoch
		loads = append(loads, l)
	}
	slowest := time.Duration(0)
	for round := range scaled(8, 1000) {
		var running sync.WaitGroup
		for _, l := range loads {
			for range 3 {
				seed := random.Uint64()
				r, err := openEither(s, l.uris, seed)
				testkit.Check(t, err)
				running.Go(func() { l.run(r, rand.New(rand.NewPCG(seed, 1))) })
			}
		}
		<-time.After(time.Duration(random.Int64N(int64(300 * time.Millisecond))))
		s.Kill()
		running.Wait()
		slowest = max(slowest, ready(t, s))
		for _, l := range loads {
			l.settle(t, s, round)
		}
		if t.Failed() {
			return
		}
	}
	for _, l := range loads {
		t.Logf("%s: %d requests acknowledged", l.name, l.acked)
		if l.acked == 0 {
			t.Errorf("%s was never written", l.name)
		}
		if epoch := show(t, s, l.name).CacheEpoch; epoch != l.epoch {
			t.Errorf("%s: cache epoch %d became %d, though the host stayed up", l.name, l.epoch, epoch)
		}
	}
	t.Logf("the slowest restart took %v", slowest)
}

func openEither(s *cluster.Server, u cluster.URIs, seed uint64) (*raw, error) {
	if seed%2 == 0 {
		return openTCP(s, u)
	}
	return open(s, u)
}

// load sends random requests to one volume and checks them against a write log.
type load struct {
	name  string
	uris  cluster.URIs
	log   *checker.Log
	epoch uint64 // the cache epoch, which no kill raises
	keeps bool   // it gives no space back

	mu     sync.Mutex
	acked  int
	unsure []*checker.Write // sent, and the connection ended before the answer
	wrong  []error
}

const (
	loadSize  = 24 << 20
	loadGrain = 4096
	loadDepth = 8
)

func newLoad(t *testing.T, name string, u cluster.URIs, writeThrough bool) *load {
	t.Helper()
	id, err := block.ParseUUID(u.VolumeID())
	testkit.Check(t, err)
	return &load{name: name, uris: u, log: checker.New(block.VolumeID{UUID: id}, loadGrain, writeThrough)}
}

// request is an in-flight request of a batch.
type request struct {
	write *checker.Write
	read  *checker.Read
	flush *checker.Flush
	data  []byte // a read's
	at    time.Time
}

// run sends batches over one connection until it breaks.
func (l *load) run(r *raw, random *rand.Rand) {
	defer r.Close()
	for l.batch(r, random) == nil {
	}
}

func (l *load) batch(r *raw, random *rand.Rand) (err error) {
	_ = r.SetDeadline(time.Now().Add(time.Minute))
	pending := map[uint64]request{}
	defer func() { l.giveUp(maps.Values(pending)) }()
	for range 1 + random.IntN(loadDepth) {
		q, cookie, err := l.send(r, random)
		if pending[cookie] = q; err != nil {
			return err
		}
	}
	for len(pending) > 0 {
		cookie, err := r.receiveAny(func(cookie uint64) []byte { return pending[cookie].data })
		var refused errno
		switch {
		case errors.As(err, &refused):
			l.note(fmt.Errorf("%s: a request was answered with %w", l.name, err))
			return err
		case err != nil:
			return err
		}
		q, ok := pending[cookie]
		if !ok {
			l.note(fmt.Errorf("%s: an answer to request %d, which is not open", l.name, cookie))
			return errors.New("unknown cookie")
		}
		delete(pending, cookie)
		l.answered(q)
	}
	return nil
}

// send generates one request and sends it.
func (l *load) send(r *raw, random *rand.Rand) (q request, cookie uint64, err error) {
	q, c := l.next(random)
	command := map[block.Op]uint16{block.OpRead: cmdRead, block.OpWrite: cmdWrite, block.OpTrim: cmdTrim, block.OpZero: cmdZeroes, block.OpFlush: cmdFlush}[c.Op]
	var flags uint16
	var payload []byte
	if c.FUA {
		flags |= flagFUA
	}
	if c.NoHole {
		flags |= flagNoHole
	}
	if c.Op == block.OpWrite {
		payload = c.Data
	}
	cookie, err = r.send(command, flags, c.Offset, int(c.Length), payload)
	return q, cookie, err
}

// next generates one request.
func (l *load) next(random *rand.Rand) (q request, c *client.Call) {
	length := int64(1+random.IntN(16)) * loadGrain
	off := random.Int64N((loadSize-length)/loadGrain) * loadGrain
	fua := random.IntN(8) == 0
	q.at, c = time.Now(), &client.Call{Offset: off, Length: length}
	switch n := random.IntN(20); {
	case n < 12:
		q.write = l.log.Write(off, length, fua)
		c.Op, c.FUA, c.Data = block.OpWrite, fua, make([]byte, length)
		q.write.Fill(c.Data)
	case n < 14:
		q.write = l.log.Zero(off, length, fua)
		c.Op, c.FUA, c.NoHole = block.OpZero, fua, l.keeps
		if n == 12 && !l.keeps {
			c.Op = block.OpTrim
		}
	case n < 19:
		q.read, q.data = l.log.Read(off), make([]byte, length)
		c.Op, c.Data = block.OpRead, q.data
	default:
		q.flush = l.log.Flush()
		c.Op, c.Offset, c.Length = block.OpFlush, 0, 0
	}
	return q, c
}

func (l *load) answered(q request) {
	switch {
	case q.write != nil:
		q.write.Acked()
	case q.flush != nil:
		q.flush.Acked()
	default:
		if err := q.read.Returned(q.data); err != nil {
			l.note(err)
		}
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.acked++
}

// giveUp keeps unanswered requests pending until they can no longer take effect.
func (l *load) giveUp(pending iter.Seq[request]) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for q := range pending {
		switch {
		case q.write != nil:
			l.unsure = append(l.unsure, q.write)
		case q.read != nil:
			q.read.Failed()
		}
	}
}

func (l *load) note(err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.wrong = append(l.wrong, err)
}

// settle verifies the volume after a kill. Unfinished requests died with the process.
func (l *load) settle(t *testing.T, s *cluster.Server, round int) {
	t.Helper()
	r := connect(t, s, l.uris)
	defer r.Close()
	if r.size != loadSize {
		t.Errorf("round %d: %s has size %d", round, l.name, r.size)
	}
	l.judge(t, r, round)
}

// judge reads and verifies the whole volume. No unanswered request may still be in flight.
func (l *load) judge(t *testing.T, volume io.ReaderAt, round int) {
	t.Helper()
	for _, w := range l.unsure {
		w.Ended()
	}
	l.unsure = nil
	for _, err := range l.wrong {
		t.Errorf("round %d: %v", round, err)
	}
	if err := l.log.Verify(volume, loadSize); err != nil {
		t.Errorf("round %d: %v", round, err)
	}
}
