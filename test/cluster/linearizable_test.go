package cluster_test

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// access is a read or a write of one block that holds one repeated number.
type access struct {
	block int64
	write bool
	value uint64 // written
}

const (
	torn      = ^uint64(0) // a block that holds several numbers
	registers = 8
)

// registerModel models each block as a register.
var registerModel = porcupine.Model{
	Partition: func(history []porcupine.Operation) [][]porcupine.Operation {
		of := make([][]porcupine.Operation, registers)
		for _, o := range history {
			block := o.Input.(access).block
			of[block] = append(of[block], o)
		}
		return of
	},
	Init: func() any { return uint64(0) },
	Step: func(state, input, output any) (bool, any) {
		if a := input.(access); a.write {
			return true, a.value
		}
		return output == state, state
	},
	DescribeOperation: func(input, output any) string {
		if a := input.(access); a.write {
			return fmt.Sprintf("write %x", a.value)
		}
		return fmt.Sprintf("read %x", output)
	},
}

// writers tracks the blocks being written. If the client resends unanswered requests, users
// serialize their writes to a block, as file systems do. Otherwise, of two concurrent writes, the
// one applied and observed first could be applied again after the other. nil disables the
// serialization.
type writers []atomic.Bool

func (w writers) begin(block int64) bool { return w == nil || w[block].CompareAndSwap(false, true) }

func (w writers) end(a access) {
	if w != nil && a.write {
		w[a.block].Store(false)
	}
}

// history is what one of several users of a client saw, with depth requests in flight, until stop
// is closed.
func history(c *client.Client, user int, random *rand.Rand, depth int, w writers, began time.Time, stop <-chan struct{}) (seen []porcupine.Operation, err error) {
	pending, done := map[*client.Call]porcupine.Operation{}, make(chan *client.Call, depth)
	for n := uint64(1); ; n++ {
		over := false
		select {
		case <-stop:
			over = true
		default:
		}
		if over && len(pending) == 0 {
			return seen, nil
		}
		if !over && len(pending) < depth {
			a := access{block: random.Int64N(registers), value: uint64(user)<<32 | n}
			a.write = random.IntN(2) == 0 && w.begin(a.block)
			call := &client.Call{Op: block.OpRead, Offset: a.block * 4096, Data: make([]byte, 4096), Done: done}
			if a.write {
				call.Op, call.Data = block.OpWrite, bytes.Repeat(binary.BigEndian.AppendUint64(nil, a.value), len(call.Data)/8)
			}
			pending[call] = porcupine.Operation{ClientId: user, Input: a, Call: int64(time.Since(began))}
			c.Start(call)
			continue
		}
		call := <-done
		if call.Err != nil {
			return seen, call.Err
		}
		o, value := pending[call], binary.BigEndian.Uint64(call.Data)
		delete(pending, call)
		w.end(o.Input.(access))
		if !bytes.Equal(call.Data[8:], call.Data[:len(call.Data)-8]) {
			value = torn
		}
		o.Return, o.Output = int64(time.Since(began)), value
		seen = append(seen, o)
	}
}

// Each block of a volume is a linearizable register across all connections, even while replicas fail
// and come back.
func TestBlocksAreRegisters(t *testing.T) {
	t.Parallel()
	random := seeded(t)
	r := startWithVolume(t, "24MiB", rig.Spec{})
	c := r.dial(t)
	for round := range scaled(2, 50) {
		testkit.Check(t, linearizable(t, c, random, nil, func() { r.suffer(t, r.Servers[1+round%2], troubles()[round%2]) }))
	}
}

// linearizable runs two users on the same few blocks during a fault, and checks their histories.
func linearizable(t *testing.T, c *client.Client, random *rand.Rand, w writers, happen func()) error {
	t.Helper()
	if err := c.Zero(0, registers*4096, true); err != nil { // what was before is over
		return err
	}
	stop, began := make(chan struct{}), time.Now()
	var running sync.WaitGroup
	var seen [2][]porcupine.Operation
	var errs [2]error
	for i := range seen {
		own := rand.New(rand.NewPCG(random.Uint64(), 1))
		running.Go(func() { seen[i], errs[i] = history(c, i, own, 8, w, began, stop) })
	}
	happen()
	close(stop)
	running.Wait()
	all := slices.Concat(seen[0], seen[1])
	result, info := porcupine.CheckOperationsVerbose(registerModel, all, time.Minute)
	t.Logf("%d requests: %s", len(all), result)
	if result != porcupine.Ok {
		path := t.ArtifactDir() + "/history.html"
		return errors.Join(fmt.Errorf("the history is in %s", path), porcupine.VisualizePath(registerModel, info, path))
	}
	return errors.Join(errs[0], errs[1])
}
