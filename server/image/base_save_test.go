package image

import (
	"errors"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/sums"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

// savingLab has "aaaa" in volA and in its snapshot volB. Nothing has been saved.
func savingLab(t *testing.T) *sumsLab {
	l := newSumsLab(t, extent)
	testkit.Check(t, do(l.Image, put(1, 0, blocksOf("aaaa"))))
	takeLogged(t, l.Image, volB)
	age(t, l.Image)
	return l
}

func TestBaseSavesBeforeAVerdict(t *testing.T) {
	right, other := sums.BlockSum(blocksOf("a")), sums.BlockSum(blocksOf("x"))
	for name, c := range map[string]struct {
		stored sums.State
		kind   block.VerdictKind
		sum    uint32
		saves  bool
	}{
		"vouch for the trusted checksum":   {sums.Trusted, block.Vouch, right, false},
		"vouch against a trusted one":      {sums.Trusted, block.Vouch, other, true},
		"vouch for the uncertain checksum": {sums.Uncertain, block.Vouch, right, false},
		"vouch against an uncertain one":   {sums.Uncertain, block.Vouch, other, true},
		"vouch after an interrupted write": {sums.Interrupted, block.Vouch, other, false},
		"condemn with the trusted one":     {sums.Trusted, block.Condemn, right, false},
		"condemn with an uncertain one":    {sums.Uncertain, block.Condemn, right, true},
		"condemn without a checksum":       {sums.Trusted, block.CondemnBlind, right, true},
	} {
		for _, full := range []bool{false, true} {
			l := savingLab(t)
			testkit.Check(t, l.source().Sums.Each(0, grain, false, func(p *sums.Page) error {
				p.SetAll(0, grain, sums.Entry{Sum: right, State: c.stored})
				return nil
			}))
			if full {
				testkit.Check(t, l.rules.Add("write *.log * enospc"))
			}
			err := verdict(l.Image, c.kind, 0, c.sum)
			if saved := !l.source().MustSave(0, grain); saved != (c.saves && !full) || (err != nil) != (c.saves && full) {
				t.Errorf("%s, full %v: saved %v: %v", name, full, saved, err)
			}
		}
	}
}

func TestBaseSavesAnUnwrittenBlockBeforeAVerdict(t *testing.T) {
	l := newSumsLab(t, extent)
	takeLogged(t, l.Image, volB)
	testkit.Check(t, verdict(l.Image, block.Vouch, 0, sums.BlockSum(blocksOf("x"))))
	if l.source().MustSave(0, grain) {
		t.Error("the block is not saved")
	}
}

// A crash has left an outdated checksum, and a snapshot precedes the check of the replicas.
func TestBaseSavesNothingThatAVerdictConfirms(t *testing.T) {
	written, zeros := blocksOf("a"), make([]byte, grain)
	for name, c := range map[string]struct {
		stored        sums.State
		data, vouched []byte
		saves         bool
	}{
		"the data under an uncertain checksum": {sums.Uncertain, written, written, false},
		"the data under a trusted one":         {sums.Trusted, written, written, true},
		"other data":                           {sums.Uncertain, written, blocksOf("y"), true},
		"zeros, which may be lost data":        {sums.Uncertain, zeros, zeros, true},
	} {
		l := savingLab(t)
		tamper(t, l.Image, grain, c.data)
		testkit.Check(t, l.source().Sums.Each(grain, 2*grain, false, func(p *sums.Page) error {
			p.SetAll(grain, 2*grain, sums.Entry{Sum: sums.BlockSum(blocksOf("x")), State: c.stored})
			return nil
		}))
		testkit.Check(t, verdict(l.Image, block.Vouch, grain, sums.BlockSum(c.vouched)))
		if saved := !l.source().MustSave(grain, grain); saved != c.saves {
			t.Errorf("a verdict for %s: the block is saved: %t", name, saved)
		}
	}
}

func TestBaseSavesOnlyWhatAFillChanges(t *testing.T) {
	k := newKin(t, false, extent)
	k.write(volA, 0, 8*grain)
	k.snapshot(volB)
	k.write(volA, 7*grain, grain) // creates the journal
	k.content[volA][grain]++
	k.content[volA][3*grain]++
	k.written.Store(0)
	testkit.Must(k.image(volA).Fill(fillOf(0, k.content[volA][:6*grain]), nil))
	if blocks := k.written.Load() / grain; blocks != 6 {
		t.Errorf("it wrote %d blocks, want two each for the image, the log and the journal", blocks)
	}
	k.check(volA, volB)
}

// Unlike EIO, the errors here do not mean that a file is damaged.
func TestBaseSavesAreNotSkippedAfterAFailedRead(t *testing.T) {
	l := savingLab(t)
	testkit.Check(t, errors.Join(do(l.Image, put(1, grain, blocksOf("b"))), l.disk.Close()))
	l.crash(1)
	testkit.Check(t, l.rules.Add("read head.sum #1 enospc"))
	want(t, verdict(l.Image, block.Vouch, 0, sums.BlockSum(blocksOf("x"))), block.ErrNoSpace)
	if testkit.Check(t, l.rules.Add("read * * enospc")); !l.source().MustSave(0, grain) {
		t.Fatal("an unreadable index counts as a saved block")
	}
}

func TestBaseSavesTheLossOfAnExtent(t *testing.T) {
	l := savingLab(t)
	testkit.Check(t, errors.Join(l.disk.Close(), testkit.Must(l.dir().Open(datafile.FileName, 0)).Truncate(grain)))
	l.crash(1)
	testkit.Check(t, l.Restore(1, groups(0)))
	if bad := badBlocks(t, openVerifying(t, l.disk, volB), "aaaa"); len(bad) != 4 {
		t.Fatalf("only the blocks %v are lost", bad)
	}
}

func TestBaseSavesTheLossOfALaterExtent(t *testing.T) {
	l := newSumsLab(t, extent)
	testkit.Check(t, errors.Join(do(l.Image, put(1, 0, blocksOf("a"))), do(l.Image, put(1, extent, blocksOf("aa")))))
	takeLogged(t, l.Image, volB)
	age(t, l.Image)
	testkit.Check(t, errors.Join(l.disk.Close(), testkit.Must(l.dir().Open(datafile.FileName, 0)).Truncate(extent+grain)))
	l.crash(1)
	if testkit.Check(t, l.Restore(1, groups(0))); l.source().MustSave(extent, grain) || !l.source().MustSave(0, grain) {
		t.Fatal("it has not saved exactly the lost extent")
	}
}

func TestBaseSavesOnlyBlankExtentsBeforeTheyLeave(t *testing.T) {
	l := newSumsLab(t, extent)
	snapshot := takeLogged(t, l.Image, volB)
	testkit.Check(t, l.rules.Add("write *.log * enospc"))
	want(t, l.Settle(1, nil, groups(0)), block.ErrNoSpace)
	l.rules.Clear()
	testkit.Check(t, l.Settle(1, nil, groups(0)))
	isAll(t, get(t, snapshot, 0, 2*extent), 0)

	l = savingLab(t)
	want(t, l.source().PreserveBlank(groups(9)), block.ErrInvalid)
	if testkit.Check(t, l.Settle(1, nil, groups(0))); !l.source().MustSave(0, grain) {
		t.Fatal("a written extent was copied")
	}
}

func TestBaseSavesForATrim(t *testing.T) {
	const size = 2 * device.MaxLoan
	for name, c := range map[string]struct {
		prepare func(*kin)
		full    bool
		failing string // a kind of operation, which fails once
		err     error
	}{
		"room":           {},
		"full":           {full: true, err: block.ErrNoSpace},
		"failed search":  {failing: "seek", err: block.ErrIO},
		"failed reflink": {failing: "clone", err: block.ErrIO},
		"failed punch":   {failing: "punch", err: block.ErrIO},
		"full, but only holes": {full: true, prepare: func(k *kin) {
			k.trim(volA, 0, size)
			k.snapshot(volC)
		}},
		"full, but saved before a restart": {full: true, prepare: func(k *kin) {
			k.write(volA, 0, extent)
			k.trim(volA, extent, size-extent)
			testkit.Check(k.t, k.disk.Close())
			k.open()
		}},
	} {
		t.Run(name, func(t *testing.T) {
			k := newKin(t, true, size)
			k.write(volA, 0, extent)
			if k.snapshot(volB); c.prepare != nil {
				c.prepare(k)
			}
			if c.full {
				k.disk.device.Space.Reserve = 4 * device.MaxLoan
				k.mem.SetCapacity(k.stored() + device.BallastSize/2)
				testkit.Must(k.disk.Usage())
			}
			k.hook = func(op vfstest.Op) error {
				if op.Kind != c.failing {
					return nil
				}
				k.hook = nil
				return block.ErrIO
			}
			if want(t, do(k.image(volA), erase(block.OpTrim, false, 0, size)), c.err); !errors.Is(c.err, block.ErrIO) {
				k.check(volB)
			}
		})
	}
}

func TestBaseSavesALongTrimInSteps(t *testing.T) {
	for length, expected := range map[int64][]int64{
		device.MaxLoan:         {device.MaxLoan},
		device.MaxLoan + grain: {device.MaxLoan, device.MaxLoan + grain},
	} {
		k := newKin(t, false, 2*device.MaxLoan)
		k.write(volA, 0, length)
		k.snapshot(volB)
		var saved []int64 // at each punch
		k.read.Store(0)
		k.hook = func(op vfstest.Op) error {
			if op.Kind == "punch" && !strings.HasSuffix(op.Name, ".log") {
				saved = append(saved, k.read.Load())
			}
			return nil
		}
		if k.trim(volA, 0, length); !slices.Equal(slices.Compact(saved), expected) {
			t.Errorf("a trim of %d bytes freed space after saving %v", length, saved)
		}
		k.check(volA, volB)
	}
}

func TestBaseSavesNothingWithoutSnapshots(t *testing.T) {
	l := newSumsLab(t, extent)
	testkit.Check(t, do(l.Image, put(1, 0, blocksOf("a"))))
	testkit.Check(t, l.source().Preserve(chain.Change{Ranges: grid.Ranges{grid.WholeBlocks(0, grain)}}))
	if l.source().MustSave(0, grain) {
		t.Fatal("an overwrite needs space")
	}
}

func TestFillAboveTheMarkFreesWhatItShares(t *testing.T) {
	const size = 8 * block.MaxFill // so that a tight disk has room for a checkpoint
	for percent, frees := range map[int64]bool{87: false, 92: true} {
		k := newKin(t, false, size)
		for off := int64(0); off < size; off += block.MaxFill {
			k.write(volA, off, block.MaxFill)
		}
		k.snapshot(volB)
		k.write(volA, 0, block.MaxFill)
		i, old := k.image(volA), k.content[volB][:block.MaxFill]
		copy(k.content[volA], old)
		testkit.Check(t, do(i, put(1, 0, old))) // the image and the log now both have it
		before := k.stored()
		k.leaveFree(before * (100 - percent) / percent)
		testkit.Must(i.Fill(fillOf(0, old), nil))
		if freed := before - k.stored(); (freed > block.MaxFill/2) != frees {
			t.Errorf("on a disk that is %d%% full, the fill freed %d bytes", percent, freed)
		}
		k.check(volA, volB)
	}
}
