package months

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"reflect"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/gabion-storage/gabion/nbd/client"
)

func (w *world) attach(v *volume) {
	if v.export != "" {
		return
	}
	if v.claim != "" && w.oneIn(4) { // rarely, since each snapshot then waits 3 s for a node plugin
		w.publish(v)
	}
	target, err := client.ParseURI(w.decode(w.do("attach", v.name, "--node", consumer)).URI)
	w.Must(err)
	v.export = target.Export
}

func (w *world) detach(v *volume) {
	switch {
	case v.export == "":
	case v.claim != "":
		w.unpublish(v)
	default:
		w.do("detach", v.name, "--node", consumer)
	}
	v.export = ""
}

// dialer attaches a volume. Any task can then connect with the result, and fails over like a device.
func (w *world) dialer(v *volume) func() *client.Client {
	w.attach(v)
	targets := w.rig.Targets(v.export)
	for i := range targets {
		targets[i].TLS = w.Credentials()
	}
	w.random.Shuffle(len(targets), reflect.Swapper(targets))
	return func() *client.Client {
		conn, err := client.Follow(w.Ctx, targets, client.Config{Timeout: 5 * time.Second})
		if err != nil {
			w.Must(unblocked.broken("opening %s: %v", v.name, err))
		}
		return conn
	}
}

// progress tells the main task how long another has been waiting for an answer.
type progress struct{ last atomic.Int64 }

func (p *progress) advance() { p.last.Store(time.Now().UnixNano()) }

func (p *progress) waiting() time.Duration {
	return time.Since(time.Unix(0, p.last.Load())).Round(time.Millisecond)
}

// span is a range of pages.
type span struct{ first, count int }

func (s span) offset() int64 { return int64(s.first) * pageSize }
func (s span) length() int64 { return int64(s.count) * pageSize }

// stretch returns adjacent spans of 1 MiB at a random place.
func (w *world) stretch(c content, length int64) (spans []span) {
	count := int(min(length, c.size()) / mib)
	first := w.random.IntN(len(c)/pagesPerMiB - count + 1)
	for i := range count {
		spans = append(spans, span{(first + i) * pagesPerMiB, pagesPerMiB})
	}
	return spans
}

// send gives the spans their next content, by trims where that is zeros. If the requests need space
// and live data fills a disk, it deletes some. Otherwise they must not wait.
func (w *world) send(v *volume, next content, spans []span, needSpace bool) {
	dial, p := w.dialer(v), new(progress)
	requests := func() {
		conn, buffer := dial(), make([]byte, mib)
		defer conn.Abort()
		var err error
		for i := 0; i < len(spans) && err == nil; i++ {
			if s := spans[i]; next[s.first].data == 0 {
				err = conn.Trim(s.offset(), s.length())
			} else {
				_, err = conn.WriteAt(next.render(buffer[:s.length()], s.first), s.offset())
			}
			p.advance()
		}
		if err = cmp.Or(err, conn.Flush(), conn.Close()); err != nil {
			w.Must(unblocked.broken("a request to %s: %v", v.name, err))
		}
	}
	check := func() {
		if d := w.excuse(v); d != nil && needSpace && p.waiting() > 2*time.Second && w.deleteFrom(d, v) {
			p.advance()
		} else if p.waiting() > waitLimit {
			w.Must(unblocked.broken("a request to %s has waited for %v (it needs space: %t)", v.name, p.waiting(), needSpace))
		}
	}
	p.advance()
	v.change(next, func() { w.during(requests, check) })
	w.look()
}

// keepsOldData reports whether overwriting a volume adds live data.
func (w *world) keepsOldData(v *volume) bool {
	return len(w.seen.lineage(v.id)) > 1 || w.seen.find(v.id).GetPolicy().GetSnapshotSchedule() != ""
}

// guaranteed reports whether the volume's writes must succeed on a full disk. Data that is trimmed
// under a snapshot takes its space along, and the reports show that only later.
func (w *world) guaranteed(v *volume) bool {
	p := w.seen.find(v.id).details.GetPreallocation()
	return p.GetTotal() > 0 && p.GetReserved() >= p.GetTotal() && !w.keepsOldData(v) && time.Since(v.trimmedAt) > staleLimit
}

// write writes those of the spans for which the volume's disks have room.
func (w *world) write(v *volume, spans []span) {
	w.look()
	room, keeps := int64(mib), w.keepsOldData(v) // the first write chooses the disks
	if d := w.tightest(v); d != nil {
		room = w.room(d, high)
	}
	next, stamp := slices.Clone(v.content), w.next()
	var fitting []span
	for _, s := range spans {
		if hole := next[s.first].store == 0; hole && !v.padded || !hole && keeps {
			if room -= s.length(); room < 0 {
				continue
			}
		}
		fitting = append(fitting, s)
		copy(next[s.first:], slices.Repeat(content{{stamp, stamp}}, s.count))
	}
	if len(fitting) > 0 {
		w.Note("writing %d times %d KiB to %s, as %x", len(fitting), fitting[0].length()>>10, v.name, stamp)
		w.send(v, next, fitting, !w.guaranteed(v))
	}
}

// update rewrites a few scattered pages in each MiB of a range, as an hour of a database does.
func (w *world) update(v *volume) {
	var spans []span
	for _, s := range w.stretch(v.content, w.between(mib, v.size())) {
		if v.content[s.first].store != 0 {
			spans = append(spans, span{s.first + w.random.IntN(s.count), 1}, span{s.first + w.random.IntN(s.count), 1})
		}
	}
	w.write(v, spans)
}

func (w *world) rewrite(v *volume) {
	w.write(v, w.stretch(v.content, w.between(v.size()/4, 3*v.size()/2)))
}

// load writes to the holes of a volume.
func (w *world) load(v *volume) {
	w.write(v, those(w.stretch(v.content, w.between(v.size()/2, 2*v.size())), func(s span) bool { return v.content[s.first].data == 0 }))
}

// trim discards a large range, as the deletion of a file does.
func (w *world) trim(v *volume) {
	length := w.between(v.size()/8, v.size())
	if w.keepsOldData(v) && slices.ContainsFunc(w.seen.find(v.id).disks, func(d *disk) bool { return d.foreign > 0 }) {
		length = min(length, 48*mib) // see "Loans" in server/image/SNAPSHOTS.md
	}
	spans := w.stretch(v.content, length)
	whole, trimmed := span{spans[0].first, len(spans) * pagesPerMiB}, slices.Clone(v.content)
	clear(trimmed[whole.first:][:whole.count])
	next, _ := w.rewritten(v, trimmed, sameStore)
	w.Note("trimming %d MiB of %s at %d", len(spans), v.name, whole.offset())
	w.send(v, next, []span{whole}, false)
	v.trimmedAt = time.Now()
}

// verify reads a volume or snapshot as a client does.
func (w *world) verify(v *volume) {
	dial, expected := w.dialer(v), v.content
	_, err := w.once(call{"reading " + v.name, func(context.Context) (string, error) {
		conn := dial()
		return "", errors.Join(expected.compare(conn), conn.Close())
	}})
	if err != nil {
		w.Must(exact.broken("%s: %v", v.name, err))
	}
	if v.source != nil {
		w.detach(v)
	}
}

// neighbour is a small volume that needs a little new space all the time, like a rotating log.
type neighbour struct {
	*volume
	progress
	paused sync.Mutex
}

// startNeighbours starts one in each rack. With two replicas, it survives an outage, but cannot
// leave a full disk behind by marking it out.
func (w *world) startNeighbours() {
	for _, server := range w.nodes {
		v := &volume{name: w.newName("neighbour"), content: make(content, pagesPerMiB), replicas: 2, padded: true, neighbour: true}
		w.do("volume create", v.name, "--size=1MiB", "--replicas=2", "--backup-policy=none", "--rack", server.Rack)
		w.adopt(v)
		n, dial := &neighbour{volume: v}, w.dialer(v)
		n.advance()
		w.neighbours = append(w.neighbours, n)
		w.Start(func() {
			conn := dial()
			defer conn.Abort()
			for round := 0; ; round++ {
				w.Must(n.rotate(conn, round))
				w.Pass(tick)
			}
		})
	}
}

// rotate writes one segment of the log, reads it back, and trims the next.
func (n *neighbour) rotate(conn *client.Client, round int) error {
	const segment = 32 << 10
	defer n.advance()
	if !n.paused.TryLock() {
		return nil
	}
	defer n.paused.Unlock()
	offset, data, got := int64(round)*segment%mib, bytes.Repeat([]byte{byte(1 + round%255)}, segment), make([]byte, segment)
	err := conn.WriteDurable(data, offset)
	if err == nil {
		_, err = conn.ReadAt(got, offset)
	}
	if err = cmp.Or(err, conn.Trim((offset+segment)%mib, segment)); err != nil {
		return unblocked.broken("a request to %s: %v", n.name, err)
	}
	if !bytes.Equal(got, data) {
		return exact.broken("%s has lost a write at offset %d", n.name, offset)
	}
	return nil
}
