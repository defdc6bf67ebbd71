package chain

import (
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

func TestSaveUsesWhatWasReadDuringThePreviousOne(t *testing.T) {
	for _, count := range []int64{10, 100} {
		l, _ := mixedLab(t, 1)
		var next []Range
		for n := range count {
			next = append(next, pageAt(100+2*n))
		}
		l.hook = func(op vfstest.Op) error {
			if op.Kind == "datasync" {
				l.hook = noFaults
				l.ReadEarly(l.base, next[:1])
				l.ReadEarly(l.base, next[1:])
			}
			return nil
		}
		testkit.Check(t, l.save(blockAt(0)))
		_, early := l.count("read", baseName)
		testkit.Check(t, l.save(next...))
		if reads, _ := l.count("read", baseName); reads > 0 || early != BlockSize+count*labPage || len(l.early) > 0 {
			t.Errorf("%d pages: %d bytes were read early, and %d reads followed", count, early, reads)
		}
		l.checkSaved(next...)
	}
}

func TestSaveRepeatsADoubtfulEarlyRead(t *testing.T) {
	r := pageAt(1)
	for name, read := range map[string]func(l *saveLab){
		"it has failed": func(l *saveLab) {
			l.hook = failing("read", block.ErrIO)
			l.ReadEarly(l.base, []Range{r})
			l.hook = noFaults
		},
		"a block was bad": func(l *saveLab) {
			l.ReadEarly(labBase{corrupt: Ranges{blockAt(r.Off)}, hook: noFaults}, []Range{r})
		},
		"a snapshot was taken during it": func(l *saveLab) {
			l.ReadEarly(labBase{zeros: Ranges{r}, hook: func(vfstest.Op) error {
				l.Append(block.VolumeID{}, nil)
				return nil
			}}, []Range{r})
		},
	} {
		t.Run(name, func(t *testing.T) {
			l, _ := mixedLab(t, 1)
			read(l)
			testkit.Check(t, l.save(r))
			l.checkSaved(r)
		})
	}
}

func TestSaveReadsEarlyWithinItsMemory(t *testing.T) {
	for _, c := range []struct{ each, read int64 }{
		{BlockSize, batchBytes / smallEarlyRead * BlockSize},
		{smallEarlyRead, batchBytes},
		{block.MaxFill, batchBytes},
		{2 * block.MaxFill, 2 * block.MaxFill},
		{2 * batchBytes, batchBytes},
	} {
		l := newSaveLab(t)
		testkit.Check(t, l.save(blockAt(0), blockAt(2*labExtent-BlockSize), blockAt(3*labExtent-BlockSize)))
		l.ops = nil
		l.ReadEarly(l.base, []Range{blockAt(0), blockAt(9 * labExtent)}) // saved, and without a bitmap
		for range 100 {
			l.ReadEarly(l.base, []Range{{Off: BlockSize, End: BlockSize + c.each}})
		}
		if _, read := l.count("read", baseName); read != c.read {
			t.Errorf("calls for %d bytes have read %d", c.each, read)
		}
	}
}
