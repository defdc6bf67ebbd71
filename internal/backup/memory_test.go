package backup

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"iter"
	"maps"
	"slices"
	"strings"
	"sync"
)

// errInjected is a failed request, or the end of a killed process.
var errInjected = errors.New("injected failure")

// memory is the content of a store that several processes share.
type memory struct {
	mu      sync.Mutex
	objects map[string][]byte
}

func (m *memory) clone() *memory {
	m.mu.Lock()
	defer m.mu.Unlock()
	return &memory{objects: maps.Clone(m.objects)}
}

func (m *memory) keys(prefix string) []string {
	m.mu.Lock()
	defer m.mu.Unlock()
	var keys []string
	for key := range m.objects {
		if strings.HasPrefix(key, prefix) {
			keys = append(keys, key)
		}
	}
	slices.Sort(keys)
	return keys
}

func versionOf(data []byte) string { return fmt.Sprint(crc32.ChecksumIEEE(data)) }

// hook surrounds each request of a process. It may delay it, and fail before or after applying it.
type hook func(verb, key string, apply func()) error

// memoryStore is one process's view of a memory.
type memoryStore struct {
	*memory
	hook hook
}

func (s memoryStore) request(ctx context.Context, verb, key string, effect func()) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	apply := func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		effect()
	}
	if s.hook != nil {
		return s.hook(verb, key, apply)
	}
	apply()
	return nil
}

func (s memoryStore) get(ctx context.Context, key string, limit int) ([]byte, error) {
	var data []byte
	var found bool
	switch err := s.request(ctx, "get", key, func() { data, found = s.objects[key] }); {
	case err != nil:
		return nil, err
	case !found:
		return nil, missing(key)
	case len(data) > limit:
		return nil, oversized(key)
	}
	return bytes.Clone(data), nil
}

func (s memoryStore) put(ctx context.Context, key string, data []byte) error {
	return s.request(ctx, "put", key, func() { s.objects[key] = bytes.Clone(data) })
}

func (s memoryStore) putNew(ctx context.Context, key string, data []byte) error {
	return s.request(ctx, "put", key, func() {
		if _, found := s.objects[key]; !found {
			s.objects[key] = bytes.Clone(data)
		}
	})
}

func (s memoryStore) remove(ctx context.Context, key string) error {
	return s.request(ctx, "remove", key, func() { delete(s.objects, key) })
}

// list is as weak as the contract allows: it misses what is written after it began, and what is
// removed before it gets there.
func (s memoryStore) list(ctx context.Context, prefix string) iter.Seq2[object, error] {
	const pageSize = 3
	return func(yield func(object, error) bool) {
		if err := s.request(ctx, "list", prefix, func() {}); err != nil {
			yield(object{}, err)
			return
		}
		for keys := range slices.Chunk(s.keys(prefix), pageSize) {
			var page []object
			err := s.request(ctx, "page", prefix, func() {
				for _, key := range keys {
					if data, found := s.objects[key]; found {
						page = append(page, object{key: key, size: int64(len(data)), version: versionOf(data)})
					}
				}
			})
			if err != nil {
				yield(object{}, err)
				return
			}
			for _, o := range page {
				if !yield(o, nil) {
					return
				}
			}
		}
	}
}

// atRequest calls event in place of the nth request, and holds back the process's others meanwhile.
// After an error the process is dead. *reached says whether there was an nth request.
func atRequest(n int, reached *bool, event func(apply func()) error) hook {
	var mu sync.Mutex
	var dead error
	return func(_, _ string, apply func()) error {
		mu.Lock()
		defer mu.Unlock()
		if n--; n == -1 {
			*reached = true
			dead = event(apply)
		} else if dead == nil {
			apply()
		}
		return dead
	}
}
