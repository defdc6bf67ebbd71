package backup

import (
	"context"
	"errors"
	"fmt"
	"iter"

	"github.com/gabion-storage/gabion/internal/block"
)

// store holds named objects. What one call has completed, every later call on any machine sees.
// Every call returns when its context ends, and fails if the target stays silent.
type store interface {
	// get returns an object of at most limit bytes. A missing one is a *damageError with missing
	// set, and a larger one is one without.
	get(ctx context.Context, key string, limit int) ([]byte, error)
	// put creates or replaces an object, atomically and durably.
	put(ctx context.Context, key string, data []byte) error
	// putNew is put, but leaves an existing object as it is.
	putNew(ctx context.Context, key string, data []byte) error
	// remove deletes an object, if it exists.
	remove(ctx context.Context, key string) error
	// list yields the objects below a prefix that ends in a slash, in any order. It need not be
	// atomic, but it yields every object that exists from its start to its end, or an error.
	list(ctx context.Context, prefix string) iter.Seq2[object, error]
}

type object struct {
	key  string
	size int64
	// version changes when the object is replaced by other content. It is empty if the store has none.
	version string
	// doubtful means that the listing shows a reason why a read may fail, such as an archive tier.
	doubtful bool
}

// damageError reports an object that is missing or does not hold what was written.
type damageError struct {
	key     string
	problem string
	missing bool
}

func (e *damageError) Error() string {
	return fmt.Sprintf("%v: object %s %s", block.ErrCorrupt, e.key, e.problem)
}

func (e *damageError) Unwrap() error { return block.ErrCorrupt }

func missing(key string) error { return &damageError{key: key, problem: "is missing", missing: true} }

func damaged(key, problem string) error { return &damageError{key: key, problem: problem} }

func oversized(key string) error { return damaged(key, "is larger than the format allows") }

func isMissing(err error) bool {
	damage, ok := errors.AsType[*damageError](err)
	return ok && damage.missing
}

func isDamage(err error) bool {
	_, ok := errors.AsType[*damageError](err)
	return ok
}

// askTwice repeats a read that found an object missing or damaged. One such answer may come from a
// gateway or a share in trouble, and proves nothing. If the two answers disagree, a third decides.
func askTwice(read func() ([]byte, error)) ([]byte, error) {
	data, first := read()
	if !isDamage(first) {
		return data, first
	}
	if data, err := read(); !isDamage(err) || isMissing(err) == isMissing(first) {
		return data, err
	}
	return read()
}

// getSmall returns the stored form of a record or of the configuration.
func getSmall(ctx context.Context, s store, key string) ([]byte, error) {
	return askTwice(func() ([]byte, error) { return s.get(ctx, key, maxRecord) })
}

// exists reports whether an object is present, intact or not.
func exists(ctx context.Context, s store, key string) (bool, error) {
	_, err := getSmall(ctx, s, key)
	if err != nil && !isDamage(err) {
		return false, err
	}
	return !isMissing(err), nil
}

// listings is how often a prefix is listed before an object counts as absent from it.
const listings = 2

// relist yields several listings of a prefix, one after the other.
func relist(ctx context.Context, s store, prefix string) iter.Seq2[object, error] {
	return func(yield func(object, error) bool) {
		for range listings {
			for o, err := range s.list(ctx, prefix) {
				if !yield(o, err) || err != nil {
					return
				}
			}
		}
	}
}
