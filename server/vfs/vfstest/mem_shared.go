package vfstest

import (
	"slices"

	"github.com/gabion-storage/gabion/server/internal/shm"
)

// sharedChunk is small, so that the users of shared memory often have to grow it.
const sharedChunk = 5 * memBlock

// memShared is shared memory, as one process has it open.
type memShared struct {
	m      *Mem
	name   string
	chunks [][]byte // guarded by m.mu
}

// SharedMemory provides memory that survives Kill and Backup, but not Crash.
func (m *Mem) SharedMemory(name, _ string) (shm.Memory, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	s := &memShared{m: m, name: name}
	if left := m.memory[name]; left != nil {
		s.chunks = left.chunks
	}
	if m.memory == nil {
		m.memory = map[string]*memShared{}
	}
	m.memory[name] = s
	return s, nil
}

// copyMemory returns the shared memory as it is now, out of the reach of the processes that have it
// open. Called with mu held.
func (m *Mem) copyMemory() map[string]*memShared {
	copies := map[string]*memShared{}
	for name, s := range m.memory {
		copies[name] = new(memShared)
		for _, chunk := range s.chunks {
			copies[name].chunks = append(copies[name].chunks, slices.Clone(chunk))
		}
	}
	return copies
}

func (s *memShared) Chunks() [][]byte { return s.chunks }

func (s *memShared) Grow() ([]byte, error) {
	s.m.mu.Lock()
	defer s.m.mu.Unlock()
	s.chunks = append(s.chunks, make([]byte, sharedChunk))
	return s.chunks[len(s.chunks)-1], nil
}

func (s *memShared) Close(keep bool) {
	s.m.mu.Lock()
	defer s.m.mu.Unlock()
	if !keep && s.m.memory[s.name] == s {
		delete(s.m.memory, s.name)
	}
}

func (h *hookFS) SharedMemory(name, anchor string) (shm.Memory, error) {
	return h.fs.SharedMemory(name, anchor)
}
