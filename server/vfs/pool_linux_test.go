package vfs

import (
	"bytes"
	"fmt"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
)

type outcome chan error

func (o outcome) Complete(err error) { o <- err }
func (outcome) Settle()              {}

// heldPool returns files whose shared writes start only when the test calls submit. calls gets an
// element for each goroutine that would have done so.
func heldPool(t *testing.T, dir Dir, n int) (files []*osFile, p *pool, calls chan struct{}) {
	t.Cleanup(func() { _ = dir.Close() })
	for i := range n {
		f, err := dir.Open(fmt.Sprint(i), Create|Direct)
		if err != nil {
			testkit.Unavailable(t, "direct I/O: "+err.Error())
		}
		t.Cleanup(func() { _ = f.Close() })
		files = append(files, f.(*osFile))
	}
	r := dir.(*osDir).ring
	r.start.Do(r.open)
	calls = make(chan struct{}, n)
	r.writes.run = func() { calls <- struct{}{} }
	return files, &r.writes, calls
}

func startWrite(t *testing.T, f *osFile, size int) outcome {
	done, data := make(outcome, 1), AlignedBuffer(size)
	if copy(data, f.name); !f.PostWrite(data, 0, done) {
		testkit.Unavailable(t, "asynchronous I/O")
	}
	f.Submit(false)
	return done
}

func TestFilesShareOneSubmission(t *testing.T) {
	for _, n := range []int{5, 50} {
		files, p, calls := heldPool(t, testkit.Must(OS{}.OpenDir(t.TempDir())), n)
		var results []outcome
		for _, f := range files {
			results = append(results, startWrite(t, f, DirectAlign))
		}
		if <-calls; len(p.waiting) != n {
			t.Fatalf("%d of %d files wait for the call", len(p.waiting), n)
		}
		p.submit()
		for i, f := range files {
			testkit.Check(t, <-results[i])
			got := AlignedBuffer(DirectAlign)
			if testkit.Must(f.ReadAt(got, 0)); string(bytes.TrimRight(got, "\x00")) != f.name {
				t.Errorf("file %s has %q", f.name, got[:4])
			}
		}
	}
}

func TestLockedOrBusyFileSubmitsAlone(t *testing.T) {
	dir := testkit.Must(OS{}.OpenDir(t.TempDir()))
	files, p, calls := heldPool(t, dir, 3)
	secondHandle := testkit.Must(dir.Open(files[1].name, ReadOnly)).(*osFile)
	defer func() { _ = secondHandle.Close() }()
	alone := func(f *osFile, size int) {
		select {
		case err := <-startWrite(t, f, size):
			testkit.Check(t, err)
		case <-calls:
			t.Errorf("file %s has joined the pool", f.name)
			p.submit()
		}
	}
	alone(files[2], 2*maxPooled)
	testkit.Check(t, files[0].exclusivelyWith(secondHandle, func() error {
		alone(files[0], DirectAlign)
		alone(files[1], DirectAlign)
		return nil
	}))
}

func TestFileThatGrowsBusyLeavesThePool(t *testing.T) {
	files, p, calls := heldPool(t, testkit.Must(OS{}.OpenDir(t.TempDir())), 2)
	busy, alone := files[0], make(chan struct{}, 1)
	busy.writes.run = func() { alone <- struct{}{}; busy.writes.submit() }
	results := []outcome{startWrite(t, busy, DirectAlign), startWrite(t, busy, 2*maxPooled), startWrite(t, files[1], DirectAlign)}
	<-calls
	p.submit()
	for _, done := range results {
		testkit.Check(t, <-done)
	}
	if len(alone) == 0 {
		t.Error("the large write has shared the call")
	}
}
