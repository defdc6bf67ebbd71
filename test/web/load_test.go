package web

import (
	"context"
	"crypto/rand"
	"sync"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
)

// dbBytes is the data in the volume db. At 1 MiB/s, a copy of it outlasts a test's patience.
const dbBytes = 96 * mib

// connect attaches a volume to a consumer, and opens it through the first server.
func (s *site) connect(t *testing.T, volume, consumer string) *client.Client {
	t.Helper()
	uris, err := s.Servers[0].Attach(t.Context(), volume, "--node", consumer, "--nbd-credentials", "none")
	testkit.Check(t, err)
	s.keepTokenSecret(t, uris)
	target := client.Target{Network: "unix", Address: s.Servers[0].Socket, Export: uris.Export()}
	device, err := client.Follow(t.Context(), []client.Target{target}, client.Config{Timeout: timeout, RetryTimeout: timeout})
	testkit.Check(t, err)
	t.Cleanup(device.Abort)
	return device
}

// fill overwrites the start of a volume, and leaves the volume attached.
func (s *site) fill(t *testing.T, volume, consumer string, length int64) {
	t.Helper()
	device, data := s.connect(t, volume, consumer), make([]byte, mib)
	rand.Read(data)
	for off := int64(0); off < length; off += mib {
		_, err := device.WriteAt(data, off)
		testkit.Check(t, err)
	}
	testkit.Check(t, device.Flush())
	testkit.Check(t, device.Close())
}

// workload is a steady mix of requests within the first MiB of a volume.
type workload struct {
	reads, writes int // in each round
	size          int // of a request
	every         time.Duration
}

// light is enough for plots, and leaves the CPU to the browser.
var light = workload{reads: 2, writes: 1, size: 4096, every: 20 * time.Millisecond}

// run applies the workload until the test ends or calls the result.
func (w workload) run(t *testing.T, device *client.Client) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	running.Go(func() {
		data := make([]byte, w.size)
		rounds := time.NewTicker(w.every)
		defer rounds.Stop()
		for ; ctx.Err() == nil; <-rounds.C {
			for i := range w.reads + w.writes {
				request := device.ReadAt
				if i >= w.reads {
					request = device.WriteAt
				}
				if _, err := request(data, int64(i*w.size%mib)); err != nil && ctx.Err() == nil {
					t.Errorf("the workload: %v", err)
					return
				}
			}
			if err := device.Flush(); err != nil && ctx.Err() == nil {
				t.Errorf("the workload's flush: %v", err)
				return
			}
		}
	})
	stop = func() { cancel(); running.Wait() }
	t.Cleanup(stop)
	return stop
}
