package backup

import "sync"

// cache keeps the recently used results of downloads. Callers that want one key share a download.
// It has two generations, each of which weighs about limit at most.
type cache[K comparable, V any] struct {
	limit int64

	mu         sync.Mutex
	young, old map[K]*cached[V]
	weight     int64 // of young
}

type cached[V any] struct {
	weight int64 // guarded by the cache's mu; 0 during the download
	done   chan struct{}
	value  V // valid once done is closed, like err
	err    error
}

// get calls load unless the cache has the key. It keeps no error, so a later call tries again.
func (c *cache[K, V]) get(key K, load func() (_ V, weight int64, _ error)) (V, error) {
	e, found := c.enter(key)
	if !found {
		var weight int64
		e.value, weight, e.err = load()
		c.mu.Lock()
		if e.weight, c.weight = weight, c.weight+weight; e.err != nil {
			delete(c.young, key)
			delete(c.old, key)
		}
		c.mu.Unlock()
		close(e.done)
	}
	<-e.done
	return e.value, e.err
}

// enter returns the key's entry in the young generation, and reports whether the cache had the key.
func (c *cache[K, V]) enter(key K) (e *cached[V], found bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if e, found = c.young[key]; found {
		return e, true
	}
	if e, found = c.old[key]; !found {
		e = &cached[V]{done: make(chan struct{})}
	}
	if c.young == nil || c.weight >= c.limit {
		c.young, c.old, c.weight = map[K]*cached[V]{}, c.young, 0
	}
	c.young[key], c.weight = e, c.weight+e.weight
	return e, found
}
