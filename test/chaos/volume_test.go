package chaos

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/test/checker"
)

const (
	blockSize   = 4096
	extentSize  = 256 << 10 // the smallest, so that a small volume has several extent groups
	groupSize   = 16 * extentSize
	initialSize = groupSize + groupSize/2

	// pace is the time between two requests of a writer. The load must leave two CPUs mostly idle.
	pace = 40 * time.Millisecond
	// changesPerCapture bounds the states that a snapshot of a volume in use may have.
	changesPerCapture = 48
)

// content is the model of a volume, snapshot or backup.
type content struct {
	log  *checker.Log
	size int64
}

// fork returns a model that has this content now, and then changes independently.
func (c content) fork() content { return content{c.log.Cut(false), c.size} }

// volume is a volume or snapshot. Only one task uses it at a time.
type volume struct {
	*run
	content
	name, id string
	source   string         // of a snapshot: the id of its volume
	conn     *client.Client // nil while it is detached
	export   string
	epoch    uint64
}

// create makes an attached volume, and writes the first half of its first extent group.
func (r *run) create(name string, replicas int) *volume {
	r.do("volume", "create", name, "--size", fmt.Sprint(initialSize), "--replicas", fmt.Sprint(replicas))
	v := r.attach(name)
	id, err := block.ParseUUID(v.id)
	r.Must(err)
	v.content = content{checker.New(block.VolumeID{UUID: id}, blockSize, false), initialSize}
	v.fill(0, groupSize/2)
	return v
}

// attach opens a volume or snapshot whose model the caller sets.
func (r *run) attach(name string) *volume {
	v := &volume{run: r, name: name}
	v.attach()
	return v
}

func (v *volume) attach() {
	attached := query[struct {
		Volume volumeView
		URI    string
	}](v.run, "attach", v.name, "--node", "chaos")
	target, err := client.ParseURI(attached.URI)
	v.Must(err)
	if !strings.HasPrefix(attached.URI, "nbds://") {
		v.Failf("the export of %s does not use TLS", v.name)
	}
	v.id, v.source = attached.Volume.ID, attached.Volume.Source.VolumeID
	v.export, v.epoch = target.Export, attached.Volume.CacheEpoch
	v.connect()
}

// connect opens a client that fails over like a kernel device. Its sessions name the cache epoch,
// so its requests fail if the cluster loses unflushed data, which no single fault may cause.
func (v *volume) connect() {
	// A client counts its sessions up from the first.
	export := fmt.Sprintf("%s/%d/%d", v.export, v.epoch, v.sessions.Add(1<<20))
	var targets []client.Target
	for _, i := range rand.Perm(len(v.nodes)) {
		address := fmt.Sprintf("%s:%d", v.nodes[i].Host(), ports.NBD)
		targets = append(targets, client.Target{Network: "tcp", Address: address, Export: export, TLS: v.Credentials()})
	}
	v.Note("%s connects, first to %s", v.name, targets[0].Address)
	conn, err := client.Follow(v.Ctx, targets, client.Config{Connections: 2, Timeout: 5 * time.Second, RetryTimeout: timeout})
	if err != nil {
		v.Failf("opening %s: %w", v.name, err)
	}
	v.conn = conn
}

func (v *volume) disconnect() {
	v.request("a flush", v.conn.Flush)
	v.Must(v.conn.Close())
	v.conn = nil
}

func (v *volume) detach() {
	v.disconnect()
	v.do("detach", v.name, "--node", "chaos")
}

// request sends a request that must succeed within the current fault's limit.
func (v *volume) request(what string, send func() error) {
	began, pauseLimit := time.Now(), time.Duration(v.pauseLimit.Load())
	limit := time.AfterFunc(pauseLimit, func() {
		v.Cancel(fmt.Errorf("%s of %s (%s) has had no answer for %v", what, v.name, v.id, pauseLimit))
	})
	err := send()
	limit.Stop()
	if err != nil {
		v.Failf("%s of %s (%s): %w", what, v.name, v.id, err)
	}
	took := time.Since(began)
	if took > 2*time.Second {
		v.Note("%s of %s took %.1fs", what, v.name, took.Seconds())
	}
	v.requests.Add(1)
	v.mu.Lock()
	defer v.mu.Unlock()
	v.longestPause = max(v.longestPause, took)
}

func (v *volume) read(offset, length int64) {
	v.request("a read", func() error {
		data, r := make([]byte, length), v.log.Read(offset)
		if _, err := v.conn.ReadAt(data, offset); err != nil {
			return err
		}
		return r.Returned(data)
	})
}

// fill overwrites the extents in [from, to) and flushes.
func (v *volume) fill(from, to int64) {
	for offset := from; offset < to; offset += extentSize {
		data, w := make([]byte, extentSize), v.log.Write(offset, extentSize, false)
		w.Fill(data)
		v.request("a write", func() error { _, err := v.conn.WriteAt(data, offset); return err })
		w.Acked()
	}
	v.request("a flush", v.conn.Flush)
}

// randomRange returns up to 64 KiB within [from, to).
func randomRange(random *rand.Rand, from, to int64) (offset, length int64) {
	offset = from + random.Int64N((to-from)/blockSize)*blockSize
	return offset, min((1+random.Int64N(16))*blockSize, to-offset)
}

// step sends one random request within [from, to). If it is a change, step calls begun when the
// model has it in flight.
func (v *volume) step(random *rand.Rand, from, to int64, begun func()) {
	offset, length := randomRange(random, from, to)
	var w *checker.Write
	var send func() error
	switch kind := random.IntN(20); {
	case kind < 7:
		v.read(offset, length)
		return
	case kind == 7:
		v.request("a flush", v.conn.Flush)
		return
	case kind == 8:
		w, send = v.log.Zero(offset, length, false), func() error { return v.conn.Trim(offset, length) }
	case kind == 9:
		w, send = v.log.Zero(offset, length, false), func() error { return v.conn.Zero(offset, length, true) }
	default:
		data, durable := make([]byte, length), kind == 10
		w = v.log.Write(offset, length, durable)
		w.Fill(data)
		send = func() error { _, err := v.conn.WriteAt(data, offset); return err }
		if durable {
			send = func() error { return v.conn.WriteDurable(data, offset) }
		}
	}
	if begun != nil {
		begun()
	}
	v.request("a write", send)
	w.Acked()
}

// useUntil sends requests until done is closed.
func (v *volume) useUntil(done <-chan struct{}, step func()) {
	for {
		select {
		case <-done:
			v.Must(v.Ctx.Err())
			return
		case <-time.After(pace):
			step()
		}
	}
}

// during runs a task while the volume is in use.
func (v *volume) during(random *rand.Rand, task func()) {
	v.useUntil(v.Start(task), func() { v.step(random, 0, v.size, nil) })
}

// capture runs a task that takes a snapshot while the volume is in use, and returns every state that
// the volume had meanwhile. Changes are sequential, so a crash-consistent snapshot equals one of
// them. Only the blocks of the one change in flight may be old or new.
func (v *volume) capture(random *rand.Rand, task func()) (states []content) {
	record := func() { states = append(states, v.fork()) }
	record()
	v.useUntil(v.Start(task), func() {
		if len(states) <= changesPerCapture {
			v.step(random, 0, v.size, record)
		} else {
			v.read(randomRange(random, 0, v.size))
		}
	})
	return states
}

// match returns the state that equals data. From then on, the state allows nothing else.
func (r *run) match(what string, data []byte, states ...content) content {
	var differences []string
	for i, state := range states {
		if int64(len(data)) != state.size {
			r.Failf("%s has %d bytes, want %d", what, len(data), state.size)
		}
		err := state.log.Verify(bytes.NewReader(data), state.size)
		if err == nil {
			return state
		}
		differences = append(differences, fmt.Sprintf("state %d: %v", i, err))
	}
	r.Failf("%s differs from the model:\n%s", what, strings.Join(differences, "\n"))
	return content{}
}

func (v *volume) readAll() []byte {
	data := make([]byte, v.conn.Export().Size)
	for offset := 0; offset < len(data); offset += 1 << 20 {
		v.request("a read", func() error {
			_, err := v.conn.ReadAt(data[offset:min(offset+1<<20, len(data))], int64(offset))
			return err
		})
	}
	return data
}

// verify reads all of a volume, and attaches it for that if necessary.
func (v *volume) verify() {
	detached := v.conn == nil
	if detached {
		v.attach()
	}
	v.match(fmt.Sprintf("%s (%s)", v.name, v.id), v.readAll(), v.content)
	if detached {
		v.detach()
	}
}

// writeSteadily keeps three requests in flight on one volume. Each writer has its own range, because
// overlapping writes have no defined order when a client resends them.
func (r *run) writeSteadily() {
	const writers, share = 3, initialSize / 3
	var tasks []<-chan struct{}
	for i := range int64(writers) {
		tasks = append(tasks, r.Start(func() {
			for random := r.random(20 + uint64(i)); !r.stopping.Load(); r.Pass(2 * pace) {
				r.steady.step(random, i*share, (i+1)*share, nil)
			}
		}))
	}
	for _, done := range tasks {
		r.Join(done)
	}
}
