package image

import (
	"errors"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// familyRun runs a familyModel on a memory disk that fails.
type familyRun struct {
	familyModel
	mem      *vfstest.Mem
	mode     Mode
	reflinks bool
	refusing bool                   // the file system refuses to reflink into logs, so that deleted layers stay
	before   func(vfstest.Op) error // called before each operation that changes a file, or nil
}

func eachFamilySeed(t *testing.T, seeds uint64, run func(*familyRun)) *paths {
	t.Parallel()
	first := number(t, "SEED", 1)
	var seen paths
	for seed := first; seed < first+number(t, "SEEDS", seeds); seed++ {
		passed := t.Run(strconv.FormatUint(seed, 10), func(t *testing.T) {
			r := &familyRun{mem: labFS(t), mode: Direct, reflinks: seed%3 > 0}
			if seed%4 == 1 {
				r.mode = Buffered
			}
			r.familyModel = familyModel{t: t, random: rand.New(rand.NewPCG(seed, 2)), generation: 1, driver: newDriver(t)}
			r.driver.reseed(seed, &seen)
			r.open()
			empty := r.used()
			run(r)
			for len(r.volumes) > 0 {
				testkit.Check(t, r.delete(r.volumes[r.random.IntN(len(r.volumes))]))
				r.verifyAll()
			}
			// A crash may precede a chain's first manifest, or restore the layer of an abandoned attempt.
			for _, id := range r.disk.orphans() {
				testkit.Check(t, r.disk.Purge(id)) // as the collector does
			}
			testkit.Check(t, r.disk.Tidy(t.Context()))
			if left := r.used() - empty; left > 0 {
				t.Fatalf("%d bytes are left without any volume", left)
			}
		})
		if !passed {
			t.Fatalf("reproduce with: SEED=%d SEEDS=1 go test ./server/image -run %s", seed, t.Name())
		}
	}
	return &seen
}

func (r *familyRun) open() {
	var mu sync.Mutex // a revert writes in parallel
	changing := []string{"mkdir", "rename", "unlink", "rmdir", "syncdir", "write", "datasync", "sync", "punch", "zero", "truncate", "clone"}
	hook := func(op vfstest.Op) error {
		switch {
		case op.Kind == "clone" && !r.reflinks:
			return block.ErrUnsupported
		case op.Kind == "clone" && r.refusing && strings.HasSuffix(op.Name, ".log"):
			return block.ErrNoSpace
		case r.before != nil && slices.Contains(changing, op.Kind):
			mu.Lock()
			defer mu.Unlock()
			return r.before(op)
		}
		return nil
	}
	config := labConfig()
	config.Mode, config.InstanceFile = r.mode, ""
	var err error
	r.disk, err = r.driver.open(r.mem, hook, config)
	testkit.Check(r.t, err)
}

func (r *familyRun) used() int64 {
	usage := testkit.Must(r.disk.Usage())
	return usage.Capacity - usage.Available
}

func (r *familyRun) verifyAll() {
	for _, v := range r.volumes {
		testkit.Check(r.t, v.verify(r.disk))
	}
	if len(r.volumes) > 0 {
		testkit.Check(r.t, r.verifyDiff())
	}
}

// verifySnapshots checks all snapshots but the one that is changing.
func (r *familyRun) verifySnapshots(d *Disk) (err error) {
	for _, v := range r.volumes {
		if v.source != nil && v != r.busy {
			err = errors.Join(err, v.verify(d))
		}
	}
	return err
}

// stepWith runs a step during which before sees the changes to files.
func (r *familyRun) stepWith(before func(vfstest.Op) error) error {
	r.before = before
	name, err := r.step()
	r.before = nil
	r.t.Log(name, err)
	testkit.Check(r.t, r.disk.checkInvariants())
	return err
}

// faultyStep runs a step that a power cut, a kill, an I/O error or a full disk may interrupt.
func (r *familyRun) faultyStep() {
	fault, countdown, restart := r.random.IntN(20), r.random.IntN(1+r.random.IntN(60)), false
	if fault == 0 {
		r.mem.SetCapacity(r.used() + int64(countdown)*grain)
	}
	err := r.stepWith(func(op vfstest.Op) error {
		if countdown--; countdown >= 0 || fault > 3 || fault == 0 {
			return nil
		}
		if restart = true; fault == 1 && countdown < -1 { // a single error
			return nil
		}
		return block.ErrIO
	})
	r.mem.SetCapacity(vfstest.MemCapacity)
	switch {
	case restart:
		if r.mem.Kill(); fault == 2 {
			r.mem = r.mem.Crash(r.random.Uint64N(8))
		}
		r.t.Log("restart after fault", fault)
		r.open()
	case fault != 0 || !errors.Is(err, block.ErrNoSpace):
		testkit.Check(r.t, err)
		return
	}
	testkit.Check(r.t, r.verifySnapshots(r.disk))
	testkit.Check(r.t, r.resume())
}

func TestFamilyModel(t *testing.T) {
	eachFamilySeed(t, 20, func(r *familyRun) {
		for range 150 {
			r.faultyStep()
			r.verifyAll()
		}
	}).require(t, true)
}

// Most of the time, the disk has too little room for merges, or refuses their reflinks.
func TestFamilyModelWithPostponedMerges(t *testing.T) {
	eachFamilySeed(t, 10, func(r *familyRun) {
		for n := range 200 {
			if r.refusing = n%100 < 80; n%50 < 35 {
				r.mem.SetCapacity(r.used() + mergeAllowance/2)
			}
			r.faultyStep()
			r.verifyAll()
		}
	}).require(t, true)
}

func TestFamilyModelWithLoans(t *testing.T) {
	eachFamilySeed(t, 6, func(r *familyRun) {
		r.preallocates, r.lends = r.random.IntN(2) == 0, true
		for range 150 {
			r.faultyStep()
			r.verifyAll()
		}
	}).require(t, true)
}

func TestPreallocatedFamilyModel(t *testing.T) {
	eachFamilySeed(t, 6, func(r *familyRun) {
		r.preallocates = true
		for range 150 {
			r.faultyStep()
			r.verifyAll()
		}
	}).require(t, true)
}

func TestSnapshotsSurviveAPowerCutAtEveryOperation(t *testing.T) {
	eachFamilySeed(t, 3, func(r *familyRun) {
		cut := func(op vfstest.Op) error {
			d, err := Open(r.mem.Crash(r.random.Uint64N(6)), labConfig())
			if err == nil {
				err = errors.Join(r.verifySnapshots(d), d.Close())
			}
			if err != nil && !r.t.Failed() {
				r.t.Errorf("after a power cut before %+v: %v", op, err)
			}
			return nil
		}
		source := r.add(modelVolume{})
		testkit.Check(r.t, r.arrive(source, 0))
		for range 3 { // random steps seldom begin with saves
			snapshot := r.add(modelVolume{source: source})
			testkit.Check(r.t, r.cut(source, snapshot))
			r.busy, r.before = source, cut
			testkit.Check(r.t, r.use(source, func(i *Image) error { return r.overwrite(source, i, 0) }))
			r.before = nil
			testkit.Check(r.t, r.delete(snapshot))
		}
		for n := 0; n < 60 && !r.t.Failed(); n++ {
			testkit.Check(r.t, r.stepWith(cut))
		}
	}).require(t, true)
}
