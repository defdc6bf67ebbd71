package sim

import (
	"errors"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
)

// scatterBadBlocks makes some blocks of a range unreadable on all but one of the disks, and a
// different disk the readable one each time.
func (s *sim) scatterBadBlocks(off, length int64, disks ...*disk) {
	for i, n := range s.rand.Perm(int(length / blockSize))[:len(disks)+s.rand.IntN(4)] {
		for k, d := range disks {
			if k != i%len(disks) {
				d.badBlocks = append(d.badBlocks, off+int64(n)*blockSize)
			}
		}
	}
}

// A read succeeds if each of its blocks is readable on some replica, and repairs the others.
func TestReadAcrossBadBlocks(t *testing.T) {
	eachSeed(t, 12, func(t *testing.T, seed uint64) {
		s := start(t, seed, setup{replicas: 2 + int(seed%2), direct: seed%3 == 0})
		dev := s.device("n1")
		length := (8 + s.rand.Int64N(120)) * blockSize
		off := groupSize - s.rand.Int64N(length/blockSize)*blockSize // mostly across two extent groups
		s.do(dev, write(off, length))
		s.scatterBadBlocks(off, length, s.holders(1)...)

		s.do(dev, read(off+grain, length-2*grain))
		s.until("the bad blocks that the read met are rewritten", func() bool { return len(s.on(0).badBlocks) == 0 })
		s.unbroken(dev, 1)
		s.same()
	})
}

// A block that no replica can read fails the reads that touch it, and no others.
func TestBlockThatIsBadEverywhere(t *testing.T) {
	s := start(t, 1, setup{replicas: 2})
	dev := s.device("n1")
	s.do(dev, write(0, 16*blockSize))
	s.on(0).badBlocks = []int64{2 * blockSize, 9 * blockSize}
	s.on(1).badBlocks = []int64{2 * blockSize, 10 * blockSize}

	all := dev.submit(read(0, 16*blockSize))
	s.until("the read is answered", func() bool { return all.done })
	if !errors.Is(all.err, block.ErrIO) {
		s.failf("%s: %v, want an I/O error", all, all.err)
	}
	s.do(dev, read(0, 2*blockSize), read(3*blockSize, 13*blockSize))
	s.do(dev, write(2*blockSize, blockSize))
	s.verify(dev)
	s.same()
}

// A resync takes each block from a replica that can read it.
func TestResyncAcrossBadBlocks(t *testing.T) {
	eachSeed(t, 4, func(t *testing.T, seed uint64) {
		s := start(t, seed, setup{replicas: 3})
		dev := s.device("n1")
		s.do(dev, write(0, blockSize))
		late := s.on(2)
		late.host.server.kill()
		s.do(dev, write(0, 16*blockSize))
		s.scatterBadBlocks(0, 16*blockSize, s.on(0), s.on(1))

		late.host.server.start()
		s.joins(late)
		s.same()
	})
}

// The read does not wait for a third replica that is dead and cannot be marked out.
func TestBadBlocksBesideAStrandedMember(t *testing.T) {
	s, dev := scattered(t, 1) // extent group n is on servers n, n+1 and n+2
	for i := 4; i >= 2; i-- {
		s.on(i).host.server.kill()
		s.run(5 * time.Second)
	}
	s.on(0).badBlocks, s.on(1).badBlocks = []int64{0}, []int64{3 * blockSize}
	s.do(dev, read(0, 4*blockSize))
}

// One replica fails a write into a bad block, and the other dies before it has passed the write on.
// Whenever that happens, the write is either refused or readable.
func TestWriteIntoABadBlockLosesItsOnlyReplica(t *testing.T) {
	for delay := time.Duration(0); delay < 3*time.Millisecond; delay += 100 * time.Microsecond {
		s := start(t, 1, setup{replicas: 2, timeout: never, direct: true})
		dev := s.device("n1")
		s.do(dev, write(0, 4*blockSize))
		s.do(dev, flush())
		s.on(0).badBlocks = []int64{2 * blockSize}
		w := dev.submit(write(0, 2*blockSize+grain))
		s.run(delay)
		s.on(1).host.server.kill()
		s.until("the write is answered", func() bool { return w.done })
		s.do(dev, read(0, 2*blockSize)) // the write log judges the content
	}
}
