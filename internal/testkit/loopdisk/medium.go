package loopdisk

import (
	"os"
	"slices"
	"sync"
)

// medium is what a device keeps without power. A nil medium records nothing.
type medium struct {
	volatile bool // the device has a volatile cache

	mu     sync.Mutex
	file   *os.File
	cached []change // since the last flush, in order
}

// record takes a change before the device acknowledges it. The cache writes nothing back by itself,
// which is the worst case for a missing flush.
func (m *medium) record(c change, fua bool) error {
	if m == nil {
		return nil
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.volatile { // also with FUA, or the next flush would put an older write over this one
		c.data = slices.Clone(c.data)
		m.cached = append(m.cached, c)
	}
	if m.volatile && !fua {
		return nil
	}
	return c.apply(m.file)
}

func (m *medium) flush() error {
	if m == nil {
		return nil
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, c := range m.cached {
		if err := c.apply(m.file); err != nil {
			return err
		}
	}
	m.cached = nil
	return nil
}

// save copies the medium as it is at one instant.
func (m *medium) save(path string) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	return copySparse(m.file.Name(), path)
}

func copySparse(from, to string) error { return run("cp", "--sparse=always", from, to) }
