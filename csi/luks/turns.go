package luks

import (
	"context"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"
)

const (
	// turnMemory bounds the memory of concurrent key derivations, in KiB.
	turnMemory = 4 * slotMemory
	// maxTurn ends the turn of a tool that waits for a server or for space, so that it cannot block
	// the other volumes.
	maxTurn = 30 * time.Second
)

// turns shares turnMemory between the key derivations of a process.
type turns struct{ memory *semaphore.Weighted }

func newTurns() turns { return turns{semaphore.NewWeighted(turnMemory)} }

// take waits until that many KiB are free, or all of turnMemory if that is less.
func (t turns) take(memory int64) (end func()) {
	memory = min(max(memory, slotMemory), turnMemory)
	_ = t.memory.Acquire(context.Background(), memory) // fails only if its context ends
	leave := sync.OnceFunc(func() { t.memory.Release(memory) })
	expiry := time.AfterFunc(maxTurn, leave)
	return func() { expiry.Stop(); leave() }
}
