package image

import (
	"bytes"
	"cmp"
	"errors"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/upkeep"
	"github.com/gabion-storage/gabion/server/vfs/vfstest"
)

func backgroundTasks() []backgroundTask {
	return slices.Concat(tidyTasks(), collectorTasks(), imageTasks(), diskTasks(), cutTasks(), repairTasks(), blockTasks())
}

const dataSize = faultSize - 8*grain

// withData gives volA data, and a hole at its end.
func (l *faultLab) withData() { l.write(volA, 0, dataSize) }

// snapshotted adds the snapshot volB, with blocks in its log and in the base.
func (l *faultLab) snapshotted() {
	l.withData()
	l.snapshot(volB)
	l.write(volA, 0, 2*grain)
}

// twoSnapshots adds volC, whose log has a stretch that volB needs and that a clone reflinks.
func (l *faultLab) twoSnapshots() {
	l.snapshotted()
	l.snapshot(volC)
	l.write(volA, grain, chain.MinShared+2*grain)
}

// killed is a disk whose server has died just after a save.
func (l *faultLab) killed() {
	l.snapshotted()
	l.kill()
}

func (l *faultLab) kill() {
	l.mem = l.mem.Backup()
	l.fs, l.uncertain = l.mem, true
	testkit.Check(l.t, l.open())
}

func (l *faultLab) chain() *chain.Chain { return l.disk.histories.All()[0].Chain }
func (l *faultLab) tidy() error         { return l.disk.Tidy(l.t.Context()) }
func (l *faultLab) hasObserved() bool   { return l.observed }

// hasFile reports whether the path of any file contains a text.
func (l *faultLab) hasFile(text string) bool {
	return strings.Contains(l.footprint().listing, text)
}

// collect deletes a volume if the collector would find it.
func (l *faultLab) collect(id block.VolumeID) error {
	if delete(l.content, id); !l.collectable(id) {
		return nil
	}
	if err := l.disk.Quarantine(id, "deleted"); err != nil && !errors.Is(err, block.ErrNotFound) {
		return err
	}
	return l.disk.Purge(id)
}

func (l *faultLab) collectable(id block.VolumeID) bool {
	return l.has(id) || slices.Contains(l.disk.Quarantined(), id)
}

// withImage returns a task that opens an image as a primary does.
func withImage(id block.VolumeID, use func(*faultLab, *Image) error) func(*faultLab) error {
	return func(l *faultLab) error {
		i, err := l.disk.Image(id)
		if err == nil {
			err = i.SetChecksums(true)
		}
		if err != nil {
			return err
		}
		return use(l, i)
	}
}

func tidyTasks() []backgroundTask {
	deleteMiddle := func(l *faultLab) {
		l.snapshot(volD)
		l.obsolete = l.image(volC).snapshot().Layer.Number.String() + ".log"
		testkit.Check(l.t, l.collect(volC))
	}
	merge := func(l *faultLab) error {
		if err := l.tidy(); err != nil || !l.chain().Merging() {
			return err
		}
		return l.tidy() // a merge that has found no room pauses for one call
	}
	merged := func(l *faultLab) bool { return !l.hasFile("/" + l.obsolete) }
	return []backgroundTask{{
		name:    "merge",
		prepare: func(l *faultLab) { l.twoSnapshots(); deleteMiddle(l) },
		run:     merge, done: merged,
	}, {
		name: "merge of a reflinked log",
		prepare: func(l *faultLab) {
			l.twoSnapshots()
			testkit.Check(l.t, l.start(volC, volE)())
			if testkit.Must(l.image(volE).source().Data.Raw.Mapped(4*grain, grain)) {
				l.t.Fatal("the clone has copied the log")
			}
			deleteMiddle(l)
		},
		run: merge, done: merged,
	}, {
		name: "resharing", slack: 2 * grain, // it skips an image that it cannot read
		prepare: func(l *faultLab) {
			l.twoSnapshots()
			testkit.Check(l.t, l.start(volB, volE)()) // copies the short log
			deleteMiddle(l)
			testkit.Check(l.t, l.disk.device.Dir.Unlink(device.BallastFile))
			l.restart()
		},
		run: merge, done: func(l *faultLab) bool { return !l.disk.device.Upgrading.Load() && merged(l) },
	}, {
		name: "sweep after a kill", prepare: (*faultLab).killed, run: (*faultLab).tidy,
		done: func(l *faultLab) bool { return l.disk.histories.All()[0].Swept() },
	}, {
		name:    "sweep of a retired base",
		prepare: func(l *faultLab) { l.snapshotted(); testkit.Check(l.t, l.collect(volA)) },
		run:     (*faultLab).tidy,
		done: func(l *faultLab) bool {
			f := testkit.Must(datafile.OpenForInspection(l.disk.device, l.disk.histories.All()[0].Retired.Dir))
			defer f.Close()
			return testkit.Must(datafile.IsHole(f, 0, 2*grain))
		},
	}, {
		name:    "rest",
		prepare: func(l *faultLab) { l.snapshotted(); testkit.Check(l.t, l.tidy()) },
		run:     func(l *faultLab) error { return errors.Join(l.tidy(), l.tidy()) },
		done:    func(l *faultLab) bool { return !testkit.Must(l.chain().Age()) },
	}, {
		name: "compaction", prepare: (*faultLab).doubtIndex,
		run: func(l *faultLab) error { return errors.Join(l.tidy(), l.tidy()) },
		done: func(l *faultLab) bool { // a new instance has forgotten the read error
			return !l.hasFile("/"+l.obsolete) || l.disk.Counters().ReadErrors == 0
		},
	}, {
		name: "strays",
		prepare: func(l *faultLab) {
			l.withData()
			l.start(volA, volB, cutsSnapshot)
			testkit.Check(l.t, l.image(volA).Settle(1, nil, groups(0)))
			clear(l.content)
			l.kill()
		},
		run:  withImage(volA, func(l *faultLab, _ *Image) error { return l.tidy() }),
		done: func(l *faultLab) bool { return len(l.image(volA).strayGroups()) == 0 },
	}}
}

// scrubIndex reads both copies of a snapshot's index.
func scrubIndex(i *Image) error { return i.MarkOwn(testkit.Must(block.NewChangeMap(0, faultSize))) }

// doubtIndex makes an index due for compaction, by a read error in one of its copies.
func (l *faultLab) doubtIndex() {
	l.snapshotted()
	l.restart()
	i := l.image(volB)
	l.hook = func(op vfstest.Op) error {
		if op.Kind != "read" || !strings.HasSuffix(op.Name, ".b") {
			return nil
		}
		l.hook, l.obsolete = nil, op.Name
		return block.ErrIO
	}
	testkit.Check(l.t, scrubIndex(i))
}

func collectorTasks() []backgroundTask {
	deletion := func(name string, id block.VolumeID, prepare func(*faultLab)) backgroundTask {
		return backgroundTask{
			name: "deletion of " + name, prepare: prepare,
			run:  func(l *faultLab) error { return l.collect(id) },
			done: func(l *faultLab) bool { return !l.collectable(id) },
		}
	}
	departure := func(name string, id block.VolumeID, prepare func(*faultLab)) backgroundTask {
		return backgroundTask{
			name:    "departure of " + name,
			prepare: func(l *faultLab) { prepare(l); l.image(id); delete(l.content, id) },
			run:     withImage(id, func(_ *faultLab, i *Image) error { return i.Settle(i.Generation(), nil, groups(0)) }),
			done:    func(l *faultLab) bool { i := l.image(id); return !i.handle.Index.Present(0) && !i.hasLeftovers() },
		}
	}
	return []backgroundTask{
		deletion("a volume", volA, (*faultLab).withData),
		deletion("a base", volA, (*faultLab).snapshotted),
		deletion("the oldest snapshot", volB, (*faultLab).twoSnapshots),
		deletion("the newest snapshot", volC, (*faultLab).twoSnapshots),
		deletion("a chain", volB, func(l *faultLab) { l.snapshotted(); testkit.Check(l.t, l.collect(volA)) }),
		departure("a volume", volA, (*faultLab).withData),
		departure("a base", volA, (*faultLab).snapshotted),
		departure("a snapshot", volB, (*faultLab).snapshotted),
	}
}

func imageTasks() []backgroundTask {
	return []backgroundTask{{
		name: "checkpoint", prepare: (*faultLab).withData,
		run:  withImage(volA, func(_ *faultLab, i *Image) error { return errors.Join(i.Checkpoint(), i.Checkpoint()) }),
		done: func(l *faultLab) bool { return len(l.image(volA).stale()) == 0 },
	}, {
		name: "write-back of checksums", size: kinGroup,
		prepare: func(l *faultLab) {
			l.withData()
			for e := int64(1); e < minCachedPages; e++ {
				testkit.Check(l.t, do(l.image(volA), put(1, e*extent, blocksOf("a"))))
			}
		},
		run:  func(l *faultLab) error { l.disk.TrimChecksums(); return nil },
		done: func(l *faultLab) bool { return l.image(volA).unstoredPages() <= minCachedPages/4 },
	}, {
		name: "clearing of dirty bits", prepare: (*faultLab).withData,
		run: withImage(volA, func(_ *faultLab, i *Image) error {
			return errors.Join(i.Sync(), i.ClearDirtyBits(1, true))
		}),
		done: func(l *faultLab) bool { return len(l.image(volA).Behind()) == 0 },
	}, {
		name: "stamp", prepare: (*faultLab).snapshotted,
		run:  withImage(volA, func(_ *faultLab, i *Image) error { return i.StoreStamp(7) }),
		done: func(l *faultLab) bool { return l.image(volA).Stamp() == 7 },
	}, {
		name: "description", prepare: (*faultLab).withData,
		run:  withImage(volA, func(_ *faultLab, i *Image) error { return i.SetDescription(Description{ID: volA, Version: 7}) }),
		done: func(l *faultLab) bool { d, _ := l.image(volA).Description(); return d.Version == 7 },
	}, {
		name:    "closing of idle images",
		prepare: func(l *faultLab) { l.snapshotted(); l.image(volB) },
		run: func(l *faultLab) (err error) {
			for range 4 { // a snapshot opens its base again
				for _, i := range l.disk.IdleImages() {
					if i.Sync() == nil {
						err = errors.Join(err, i.CloseIfIdle())
					}
				}
			}
			return err
		},
		done: func(l *faultLab) bool { return len(l.disk.OpenImages()) == 0 },
	}, {
		name:    "preloading",
		prepare: func(l *faultLab) { l.snapshotted(); l.restart() },
		run:     withImage(volB, func(l *faultLab, i *Image) error { return i.Preload(l.t.Context()) }),
		done:    func(l *faultLab) bool { return l.image(volB).loading.done != nil },
	}}
}

func diskTasks() []backgroundTask {
	observation := func(name string, prepare func(*faultLab), look func(*Disk) bool) backgroundTask {
		return backgroundTask{
			name: name, prepare: prepare, done: (*faultLab).hasObserved,
			run: func(l *faultLab) error { l.observed = look(l.disk); return nil },
		}
	}
	restarted := func(l *faultLab) { l.snapshotted(); l.restart() }
	return []backgroundTask{
		observation("check", (*faultLab).withData, func(d *Disk) bool { return d.Check() == nil }),
		observation("usage", restarted, func(d *Disk) bool { return d.used()[volB] == dataSize }),
		observation("search for damage", restarted, func(d *Disk) bool {
			return len(d.DamagedChains()) == 0 && d.histories.All()[0].HasBase.Load()
		}),
		{
			name: "search for migrations", prepare: restarted, done: (*faultLab).hasObserved,
			run: func(l *faultLab) error {
				_, g, err := l.disk.Arriving(volA)
				l.observed = l.observed || g == 1 || errors.Is(err, block.ErrCorrupt) // left to the next seal
				return err
			},
		},
		{
			name: "reopening",
			prepare: func(l *faultLab) {
				l.snapshotted()
				l.start(volA, volC)
				delete(l.content, volC)
				l.mem.Kill()
				l.config.Epoch = block.MetadataEpoch{Number: 1, ID: block.UUID{1}}
				_ = l.disk.device.Close(func() error { return nil }) // without its images, like the killed process
				l.uncertain = true
			},
			run:  func(l *faultLab) error { return errors.Join(l.disk.Close(), l.open()) },
			done: func(l *faultLab) bool { return !l.hasFile(device.Unfinished) },
		},
	}
}

func cutTasks() []backgroundTask {
	cut := func(name string, from, to block.VolumeID, snapshot bool, prepare func(*faultLab)) backgroundTask {
		return backgroundTask{
			name:    name,
			prepare: func(l *faultLab) { prepare(l); l.image(from); l.content[to] = l.content[from] },
			run: withImage(from, func(l *faultLab, i *Image) error {
				l.last += 2
				c := into(i, to, l.last)
				c.Identical, c.Snapshot = true, snapshot
				if err := i.StartClone(c); err != nil {
					return err
				}
				return i.FinishClone(l.t.Context(), to)
			}),
			done: func(l *faultLab) bool { return l.has(to) },
		}
	}
	copying := func(task backgroundTask) backgroundTask {
		task.name, task.noReflink = task.name+" without reflink", true
		return task
	}
	clone := cut("clone of a snapshot", volC, volD, false, (*faultLab).twoSnapshots)
	clone.slack = index.PageSize // after a crash, it cannot share the page of checksums
	revert := cut("revert", volB, volA, false, func(l *faultLab) {
		l.snapshotted()
		l.snapshot(volC)
		testkit.Check(l.t, l.collect(volA))
	})
	return []backgroundTask{
		cut("first snapshot", volA, volB, true, (*faultLab).withData),
		cut("second snapshot", volA, volC, true, (*faultLab).snapshotted),
		cut("clone", volA, volB, false, (*faultLab).withData),
		clone, copying(clone), revert, copying(revert),
	}
}

func repairTasks() []backgroundTask {
	filling := func(name string, id block.VolumeID, prepare func(*faultLab)) backgroundTask {
		return backgroundTask{
			name:    "fill of " + name,
			prepare: func(l *faultLab) { prepare(l); l.image(id); copy(l.content[id][grain:], blocksOf("xyz")) },
			run: withImage(id, func(l *faultLab, i *Image) error {
				_, err := i.Fill(fillOf(0, l.content[id]), []block.VolumeID{volA})
				return cmp.Or(err, i.Sync())
			}),
			done: func(l *faultLab) bool { return l.hasContent(id) },
		}
	}
	scrub := func(name string, id block.VolumeID) backgroundTask {
		return backgroundTask{
			name: "scrub of " + name,
			prepare: func(l *faultLab) { // the snapshot shares checksums that a crash has made uncertain
				l.withData()
				testkit.Check(l.t, l.image(volA).Checkpoint())
				l.kill()
				l.snapshot(volB)
				l.write(volA, 0, 2*grain)
				l.kill()
				l.image(id)
			},
			run: withImage(id, func(_ *faultLab, i *Image) error {
				if i.snapshot() != nil {
					if err := scrubIndex(i); err != nil {
						return err
					}
				}
				found := make([]block.Inspected, 4)
				if err := i.Fetch(block.Inspection{Length: 4 * grain}, found, nil); err != nil {
					return err
				}
				if slices.ContainsFunc(found, func(b block.Inspected) bool { return b.Condition.Bad() }) {
					return block.ErrCorrupt
				}
				return errors.Join(i.Resolve(vouchers(0, found)), i.Resolve(nil))
			}),
			done: func(l *faultLab) bool { return inspected(l.t, l.image(id), 3*grain).Condition == block.Good },
		}
	}
	relative := filling("a relative", volB, func(l *faultLab) {
		l.withData()
		summedImage(l.t, l.disk, volB, faultSize)
		l.content[volB] = bytes.Clone(l.content[volA])
	})
	relative.slack = dataSize // it writes the blocks that it cannot share
	return []backgroundTask{
		filling("a base", volA, (*faultLab).snapshotted),
		filling("a snapshot", volB, (*faultLab).snapshotted),
		relative,
		scrub("a base", volA), scrub("a snapshot", volB),
	}
}

// blockTasks change where the file system keeps an image's data.
func blockTasks() []backgroundTask {
	cloned := func(l *faultLab) { l.withData(); testkit.Check(l.t, l.start(volA, volB)()) }
	return []backgroundTask{{
		name: "unsharing", prepare: cloned,
		run: withImage(volA, func(_ *faultLab, i *Image) error {
			pieces := upkeep.NewPieces(i.source().Image) // an image's own would try only once
			for n := range int64(writesPerCopy) {
				pieces.Count(put(1, n*grain, blocksOf("a")))
			}
			pieces.BeforeTransfer(put(1, 0, blocksOf("a")))
			return nil
		}),
		done: func(l *faultLab) bool { return testkit.Must(l.image(volA).source().Data.Raw.Mapped(0, dataSize)) },
	}, {
		name: "zeros ahead of a log", prepare: func(l *faultLab) { l.write(volA, 0, 4*grain) },
		slack: faultSize, // a failure leaves the zeros, as a crash does
		run: withImage(volA, func(l *faultLab, i *Image) error {
			pieces := upkeep.NewPieces(i.source().Image)
			l.disk.device.Spawn = func(task func()) { task() }
			for n := range int64(4) {
				i.source().Syncs.Add(1)
				pieces.Count(put(1, n*grain, blocksOf("a")))
			}
			l.observed, _ = i.source().Data.Raw.Mapped(4*grain, grain)
			return pieces.Rest(true)
		}),
		done: (*faultLab).hasObserved,
	}, {
		name: "preallocation", xfs: true, prepare: cloned,
		slack: index.PageSize, // volume.json.new, until the next description
		run: func(l *faultLab) (err error) {
			if l.disk.Counters().ReadErrors > 0 { // unreadable blocks stay shared until the next open
				l.restart()
			}
			for n, more := 0, true; more; n++ {
				if n == 100 {
					l.t.Fatal("it keeps reporting work, so its owner never pauses")
				}
				more, err = l.disk.Preallocate(preallocatedDescription(volA), true, func() []block.GroupIndex { return groups(0) })
			}
			return err
		},
		done: func(l *faultLab) bool { return l.disk.Preallocation(volA).Ready == faultSize },
	}, {
		name: "defragmenting", xfs: true,
		prepare: func(l *faultLab) {
			l.write(volA, 0, faultSize)
			(&agedLab{mounted: &mounted{t: l.t}, disk: l.disk, image: l.image(volA), content: l.content[volA]}).age()
		},
		run: func(l *faultLab) error {
			l.disk.place(volA).scanned = upkeep.ScanResult{} // skips the rounds of a backoff
			l.disk.Defragment(func() bool { return true })
			return nil
		},
		done: func(l *faultLab) bool { return fragmentsIn(l.t, l.image(volA), 0, faultSize) <= fewFragments },
	}}
}
