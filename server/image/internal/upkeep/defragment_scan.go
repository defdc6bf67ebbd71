package upkeep

import (
	"errors"
	"slices"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/device"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/plain"
	"github.com/gabion-storage/gabion/server/vfs"
)

// See "Scans" in FRAGMENTS.md.
const (
	// fewFragments is the most fragments of a stretch that are not worth a move.
	fewFragments = 8
	// listingsPerRest bounds the work between two rests.
	listingsPerRest = 64
	// listingsPerRound bounds the average cost of an image that keeps changing.
	listingsPerRound = 1024
	// maxScanDelay is the longest wait for a scan, in rounds.
	maxScanDelay = 1024
	// scanLogEvery is how often a long scan logs its progress.
	scanLogEvery = 10 * time.Minute
)

// ImageAccess opens an image, and runs a task on it as an operation.
type ImageAccess func(what string, task func(*plain.Image) error) error

// Defragment runs one round for an image, and updates its last result; see Disk.Defragment. It
// returns false if rest has.
func (last *ScanResult) Defragment(d *device.Device, id block.VolumeID, withImage ImageAccess, rest func() bool) bool {
	s := mapScan{disk: d, id: id, withImage: withImage, reported: time.Now()}
	if !s.due(last) {
		return true
	}
	from := min(last.resume, s.file.Size)
	if s.resume = from; !s.run(from, s.file.Size, rest) || !s.run(0, from, rest) {
		return false
	}
	*last = s.finish(last)
	return true
}

// ScanResult decides when an image is scanned again.
type ScanResult struct {
	file    vfs.Info     // head.img before the scan
	shared  vfs.Fragment // the last one for which it skipped a piece; zero: none
	resume  int64        // the piece at which the next scan starts
	delay   int          // rounds still to wait
	backoff int          // the delay that a failure has set; 0 after a success
}

// mapScan is one pass over the extent map of an image.
type mapScan struct {
	ScanResult
	disk      *device.Device
	withImage ImageAccess
	id        block.VolumeID
	next      int64 // the first piece that it has not examined
	end       int64 // of the current run
	listings  int
	moved     int64 // bytes
	failure   error // the last one
	reported  time.Time
}

// due counts a round, and reports whether the scan should run.
func (s *mapScan) due(last *ScanResult) bool {
	last.delay = max(0, last.delay-1)
	var err error
	switch s.file, err = s.disk.Inspect(s.id.String(), datafile.Stat); {
	case err != nil: // a logged snapshot has no such file
		return false
	case last.backoff > 0:
		return last.delay == 0
	case last.delay == 0 && s.file != last.file:
		return true
	}
	return last.shared.Shared && s.released(last.shared)
}

// released reports whether the first block of a fragment is no longer shared.
func (s *mapScan) released(shared vfs.Fragment) bool {
	f, err := s.open()
	if err != nil {
		return false
	}
	defer f.Close()
	now, err := datafile.FragmentsUpTo(1, f, shared.Offset, shared.Offset+grid.Grain)
	return err == nil && !slices.ContainsFunc(now, isShared)
}

func isShared(f vfs.Fragment) bool { return f.Shared }

// open returns head.img for listings, which hold no lock because the first may load the whole map.
func (s *mapScan) open() (vfs.File, error) { return datafile.OpenForInspection(s.disk, s.id.String()) }

// run scans a range. It returns false if rest has.
func (s *mapScan) run(off, end int64, rest func() bool) bool {
	s.next, s.end = off, end
	var found []stretch
	for s.next < s.end || len(found) > 0 {
		var err error
		if len(found) == 0 {
			found, err = s.search()
		}
		if len(found) > 0 {
			err, found = s.move(found[0]), found[1:]
		}
		if !rest() {
			return false
		}
		if err != nil {
			if s.failure = err; !errors.Is(err, errImmovable) {
				break
			}
		}
	}
	return true
}

// search advances until it has found stretches to move, or must rest.
func (s *mapScan) search() (found []stretch, err error) {
	f, err := s.open()
	if err != nil {
		return nil, err
	}
	defer f.Close()
	for limit := s.listings + listingsPerRest; s.listings < limit && s.next < s.end; {
		if found, err = s.examine(f); len(found) > 0 || err != nil {
			break
		}
	}
	return found, err
}

// examine advances by at least one piece. It skips long fragments and holes whole.
func (s *mapScan) examine(f vfs.File) ([]stretch, error) {
	s.listings++
	list, err := datafile.FragmentsUpTo(2*fewFragments, f, s.next, s.end)
	if err != nil {
		return nil, err
	}
	for n := fewFragments; n < len(list); n++ {
		if start := pieceStart(list[n].Offset); list[n-fewFragments].End > start {
			s.next = min(start+pieceSize, s.end)
			if s.skips(list[n-fewFragments : n+1]) {
				return nil, nil
			}
			return s.examinePiece(f, start, s.next)
		}
	}
	if s.next = s.end; len(list) == 2*fewFragments {
		s.next = pieceStart(list[len(list)-1].Offset)
	}
	return nil, nil
}

func pieceStart(off int64) int64 { return off / pieceSize * pieceSize }

func (s *mapScan) examinePiece(f vfs.File, off, end int64) ([]stretch, error) {
	list, err := datafile.FragmentsUpTo(pieceSize/grid.Grain, f, off, end)
	if s.listings += 1 + len(list)/(2*fewFragments); err != nil || s.skips(list) {
		return nil, err
	}
	return slices.DeleteFunc(stretchesOf(list), func(r stretch) bool { return r.fragments <= fewFragments }), nil
}

// skips reports whether one of the fragments is shared, and remembers it.
func (s *mapScan) skips(list []vfs.Fragment) bool {
	n := slices.IndexFunc(list, isShared)
	if n >= 0 {
		s.shared = list[n]
	}
	return n >= 0
}

func (s *mapScan) move(r stretch) error {
	moved, err := makeContiguous(s.disk, s.withImage, r)
	if s.moved += moved; moved > 0 {
		s.resume = pieceStart(r.off)
	}
	s.disk.Defragmented.Add(uint64(moved))
	if time.Since(s.reported) >= scanLogEvery {
		s.reported = time.Now()
		s.disk.Log.Info("defragmenting an image", "disk_id", s.disk.Name, "volume_id", s.id.String(),
			"bytes", s.moved, "offset", s.next, "size", s.file.Size)
	}
	return err
}

// finish logs the outcome, and schedules the next scan.
func (s *mapScan) finish(last *ScanResult) ScanResult {
	log := s.disk.Log.With("disk_id", s.disk.Name, "volume_id", s.id.String(), "bytes", s.moved)
	switch {
	case errors.Is(s.failure, block.ErrNotFound), errors.Is(s.failure, block.ErrShutdown):
		return ScanResult{} // the image was removed or closed
	case s.failure != nil:
		s.backoff = min(max(2, 2*last.backoff), maxScanDelay)
		log.Info("an image stays partly fragmented; will retry", "err", s.failure)
	case s.moved > 0:
		log.Info("image defragmented")
	}
	if !s.shared.Shared {
		s.resume = 0
	}
	s.delay = max(s.backoff, min(1+s.listings/listingsPerRound, maxScanDelay))
	return s.ScanResult
}
