package web

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// reading is what an endpoint knows. Data is shared, and never modified.
type reading[T any] struct {
	Data   *T        `json:"data"` // of the last successful read; nil: there was none
	ReadAt time.Time `json:"read_at,omitzero"`
	Error  string    `json:"error,omitempty"` // why the newest read failed

	gone    bool // Error is block.ErrNotFound
	pending bool // see within
}

// derive returns r with f applied to its data, if it has any.
func derive[T, U any](r reading[T], f func(T) U) reading[U] {
	out := reading[U]{ReadAt: r.ReadAt, Error: r.Error}
	if r.Data != nil {
		out.Data = new(f(*r.Data))
	}
	return out
}

// value returns the data, or the zero value.
func (r reading[T]) value() (data T) {
	if r.Data != nil {
		data = *r.Data
	}
	return data
}

// pace says how long a result is reused, and how long a read may take.
type pace struct{ lifetime, timeout time.Duration }

var (
	paceLive      = pace{time.Second, 5 * time.Second}
	paceListing   = pace{3 * time.Second, 20 * time.Second}
	paceBackups   = pace{5 * time.Second, 20 * time.Second} // see listingReader
	paceGroups    = pace{15 * time.Second, 20 * time.Second}
	paceInventory = pace{10 * time.Second, 20 * time.Second}
	paceCatalog   = pace{5 * time.Second, 5 * time.Minute} // likewise; it reads every backup's record
)

// Each read that fails after more than costlyRead doubles the pause, up to maxBackoff.
const (
	costlyRead = 30 * time.Second
	maxBackoff = time.Hour
)

// How long an endpoint waits for a listing that it can do without. A volume's panel waits briefly.
const listingTimeout, briefTimeout = 2 * time.Second, 250 * time.Millisecond

// reader reads one source. A cache never calls it concurrently, so it may keep state.
type reader[T any] = func(context.Context) (T, error)

// cache shares the reads of one source among all requests.
type cache[T any] struct {
	ctx  context.Context
	pace pace
	read reader[T]

	mu      sync.Mutex // held during a read, so that other requests wait for its result
	last    reading[T]
	expires time.Time
	backoff time.Duration // the last pause after a costly failure; 0 after a success

	published atomic.Pointer[reading[T]] // a copy of last, for those who cannot wait
}

func newCache[T any](ctx context.Context, p pace, read reader[T]) *cache[T] {
	return &cache[T]{ctx: ctx, pace: p, read: read}
}

func (c *cache[T]) get() reading[T] {
	c.mu.Lock()
	defer c.mu.Unlock()
	began := time.Now()
	if began.Before(c.expires) {
		return c.last
	}
	ctx, cancel := context.WithTimeout(c.ctx, c.pace.timeout)
	defer cancel()
	data, err := c.read(ctx)
	rest := c.pace.lifetime
	switch {
	case err == nil:
		c.last = reading[T]{Data: &data, ReadAt: time.Now()}
		rest = max(rest, 2*time.Since(began)) // spare a busy leader
	case errors.Is(err, block.ErrNotFound): // the old data describes something that is gone
		c.last = reading[T]{Error: err.Error(), gone: true}
	case errors.Is(err, context.DeadlineExceeded) && !errors.Is(err, block.ErrUnavailable): // which names the servers
		c.last.Error, c.last.gone = fmt.Sprintf("no answer within %v", c.pace.timeout), false
	default:
		c.last.Error, c.last.gone = err.Error(), false
	}
	switch took := min(time.Since(began), c.pace.timeout); {
	case err == nil:
		c.backoff = 0
	case took > costlyRead:
		c.backoff = min(2*max(c.backoff, took), maxBackoff)
		rest = c.backoff
	}
	c.expires = time.Now().Add(rest)
	c.published.Store(new(c.last))
	return c.last
}

// peek returns the last reading, however old, and neither waits nor reads.
func (c *cache[T]) peek() reading[T] { return *cmp.Or(c.published.Load(), &reading[T]{}) }

// start is get in the background.
func (c *cache[T]) start() <-chan reading[T] {
	result := make(chan reading[T], 1)
	go func() { result <- c.get() }()
	return result
}

// within is get, but if the read takes longer than timeout, it returns the last reading as pending.
func (c *cache[T]) within(timeout time.Duration) reading[T] {
	select {
	case r := <-c.start():
		return r
	case <-time.After(timeout):
		r := c.peek()
		r.pending = true
		return r
	}
}

// maxOpenVolumes bounds the keys for which a cacheSet keeps data.
const maxOpenVolumes = 64

// cacheSet has one cache for each recently requested volume or listing of backups.
type cacheSet[T any] struct {
	create func(id string) *cache[T]

	mu     sync.Mutex
	recent []keyedCache[T] // the most recently requested comes last
}

type keyedCache[T any] struct {
	id string
	*cache[T]
}

func newCacheSet[T any](ctx context.Context, p pace, readerOf func(id string) reader[T]) *cacheSet[T] {
	return &cacheSet[T]{create: func(id string) *cache[T] { return newCache(ctx, p, readerOf(id)) }}
}

// get takes a volume's id, and fails only if that is malformed.
func (v *cacheSet[T]) get(id string) (reading[T], error) {
	parsed, err := metapb.ParseVolumeID("volume id", id)
	if err != nil {
		return reading[T]{}, err
	}
	return v.cacheOf(parsed.String()).get(), nil
}

func (v *cacheSet[T]) cacheOf(id string) *cache[T] {
	v.mu.Lock()
	defer v.mu.Unlock()
	var entry keyedCache[T]
	if i := slices.IndexFunc(v.recent, func(c keyedCache[T]) bool { return c.id == id }); i >= 0 {
		entry = v.recent[i]
		v.recent = slices.Delete(v.recent, i, i+1)
	} else {
		entry = keyedCache[T]{id, v.create(id)}
	}
	if len(v.recent) == maxOpenVolumes {
		v.recent = slices.Delete(v.recent, 0, 1)
	}
	v.recent = append(v.recent, entry)
	return entry.cache
}
