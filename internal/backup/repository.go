package backup

import (
	"bytes"
	"context"
	"fmt"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/gabion-storage/gabion/internal/block"
)

const (
	maxAttempts = 20 // of a step that concurrent operations can force to start again

	// R2 and Google Cloud Storage allow one write per second to a name.
	s3CheckpointPause = 5 * time.Second
)

// Repository is a directory or an S3 prefix with backups. It is safe for concurrent use, also by
// several processes on several machines, and needs no closing.
type Repository struct {
	store    store
	codec    *codec
	config   []byte // as it was when the repository was opened
	damaged  []byte // what a copy stands in for, if fromCopy is set
	fromCopy bool   // the stored configuration is damaged, and could not be replaced
	copyKey  string // of the configuration's spare copy
	id       string
	format   int
	linked   bool // every backup has its links

	upkeep          upkeep
	now             func() time.Time // for information, never for safety
	workers         int
	budget          *semaphore.Weighted // of the tasks beyond a pipeline's workers
	checkpointEvery int64               // bytes read
	checkpointPause time.Duration       // the least time between two checkpoints
	collectBatch    int                 // objects that a collection considers at once
}

// Open opens an existing repository. It returns ErrNotFound if the target holds none, and
// ErrPermission if the key is wrong, missing, or given for a repository without encryption.
func Open(ctx context.Context, t Target) (*Repository, error) { return openTarget(ctx, t, false, "") }

// OpenKnown is Open for a caller that knows the repository's id. It thus also repairs a configuration
// whose damage has changed only the id. The result may still be another repository.
func OpenKnown(ctx context.Context, t Target, id string) (*Repository, error) {
	return openTarget(ctx, t, false, id)
}

// OpenOrCreate is Open, but starts a repository if the target holds none. The new repository is
// encrypted if the target has a key file. A bucket must exist already.
func OpenOrCreate(ctx context.Context, t Target) (*Repository, error) {
	return openTarget(ctx, t, true, "")
}

func openTarget(ctx context.Context, t Target, create bool, id string) (*Repository, error) {
	if err := t.Validate(); err != nil {
		return nil, err
	}
	secret, err := loadSecret(t.KeyFile)
	if err != nil {
		return nil, err
	}
	var s store
	if t.IsDir() {
		s, err = openDir(ctx, t.URL, create, t.Init)
	} else {
		s, err = openS3(t)
	}
	if err == nil && create {
		err = initialize(ctx, s, secret, defaultCost, newestFormat)
	}
	var r *Repository
	if err == nil {
		r, err = open(ctx, s, secret, id)
	}
	if err != nil {
		return nil, fmt.Errorf("backup target %s: %w", t, err)
	}
	if dir, ok := s.(*dirStore); !ok {
		r.checkpointPause = s3CheckpointPause
	} else if !r.fromCopy {
		dir.id = r.id
	}
	return r, nil
}

// initialize writes the configuration, unless the store has one or has lost one.
func initialize(ctx context.Context, s store, secret []byte, cost, format int) error {
	if found, err := exists(ctx, s, configKey); found || err != nil {
		return err
	}
	if found, err := holdsBackups(ctx, s); found || err != nil {
		return err
	}
	c, err := newConfig(secret, cost, format)
	if err != nil {
		return err
	}
	return c.write(ctx, s, s.putNew)
}

// holdsBackups reports whether a backup in the store has ended. A single record is no such backup: a
// process that was at work when the store was emptied leaves one.
func holdsBackups(ctx context.Context, s store) (bool, error) {
	listed := recordSet{}
	for o, err := range relist(ctx, s, recordRoot) {
		n, _ := parseKey(o.key)
		listed[n] = ""
		if err != nil || listed.has(n.id, startRecord) && (listed.has(n.id, manifestRecord) || listed.has(n.id, incompleteRecord)) {
			return err == nil, err
		}
	}
	return false, nil
}

// open replaces a damaged configuration by its spare copy. id may be empty.
func open(ctx context.Context, s store, secret []byte, id string) (r *Repository, _ error) {
	data, err := getSmall(ctx, s, configKey)
	if err == nil {
		r, err = openWith(s, data, secret)
	}
	if isDamage(err) || err == nil && id != "" && id != r.id {
		if spare, err := openCopy(ctx, s, secret, data, id); err != nil {
			return nil, err
		} else if spare != nil {
			spare.damaged, spare.fromCopy = data, s.put(ctx, configKey, spare.config) != nil // the credentials may be read-only
			return spare, nil
		}
	}
	if !isDamage(err) {
		return r, err
	}
	if isMissing(err) {
		if found, err := holdsBackups(ctx, s); err != nil {
			return nil, err
		} else if !found {
			return nil, fmt.Errorf("%w: it holds no backup repository; check the location, and that a directory's file system is mounted", block.ErrNotFound)
		}
	}
	return nil, fmt.Errorf(`%w, and %s has no copy that fits the key and the backups; without encryption, write {"format":1} to the object, and upgrade the repository if it had format 2`, err, copyRoot)
}

// openWith opens a repository that has this configuration.
func openWith(s store, data, secret []byte) (*Repository, error) {
	c, err := parseConfig(data)
	if err != nil {
		return nil, err
	}
	k, err := c.unlock(secret)
	if err != nil {
		return nil, err
	}
	r := &Repository{
		store: s, config: data, copyKey: c.copyKey(data), id: c.identify(data), format: c.Format, linked: c.allLinked(),
		upkeep: defaultUpkeep(), now: time.Now, workers: defaultWorkers, budget: processBudget, checkpointEvery: 16 << 20, collectBatch: 50_000,
	}
	r.codec, err = newCodec(k)
	return r, err
}

// ID returns 16 hexadecimal digits that identify the repository, wherever it is moved or mounted.
func (r *Repository) ID() string { return r.id }

// checkConfig fails if the repository was upgraded or replaced. Two first backups can replace each
// other's on a server that ignores conditional writes.
func (r *Repository) checkConfig(ctx context.Context) error {
	data, err := getSmall(ctx, r.store, configKey)
	if err != nil && !isDamage(err) {
		return err
	}
	if r.fromCopy && bytes.Equal(data, r.damaged) {
		data = r.config
	}
	if c, err := parseConfig(data); err != nil || c.identify(data) != r.id || c.Format != r.format {
		return fmt.Errorf("%w: object %s changed after the repository was opened; try again", block.ErrPrecondition, configKey)
	}
	return nil
}

// read returns an object's content, of at most limit bytes, and its stored size.
func (r *Repository) read(ctx context.Context, key string, limit int) (content []byte, size int64, err error) {
	content, err = askTwice(func() ([]byte, error) {
		stored, err := r.store.get(ctx, key, storedLimit(limit))
		if size = int64(len(stored)); err != nil {
			return nil, err
		}
		return r.codec.open(key, stored, limit)
	})
	return content, size, err
}

// readIfIntact returns nil for an object that is missing or damaged.
func (r *Repository) readIfIntact(ctx context.Context, key string, limit int) ([]byte, error) {
	content, _, err := r.read(ctx, key, limit)
	if isUnreadable(err) {
		return nil, nil
	}
	return content, err
}

// write stores content, and returns its stored size.
func (r *Repository) write(ctx context.Context, key string, content []byte) (int64, error) {
	stored := r.codec.seal(key, content)
	return int64(len(stored)), r.store.put(ctx, key, stored)
}
