package upkeep

import (
	"errors"
	"slices"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/server/image/internal/chain"
	"github.com/gabion-storage/gabion/server/image/internal/datafile"
	"github.com/gabion-storage/gabion/server/image/internal/grid"
	"github.com/gabion-storage/gabion/server/image/internal/index"
	"github.com/gabion-storage/gabion/server/image/internal/snapshot"
	"github.com/gabion-storage/gabion/server/image/internal/volume"
	"github.com/gabion-storage/gabion/server/internal/usage"
	"github.com/gabion-storage/gabion/server/vfs"
)

// BlankFinder returns the parts of a range that no client has written in a preallocated volume.
type BlankFinder func(block.VolumeID, grid.Range) grid.Ranges

// DescribeChains describes the files of logged snapshots; see Disk.ChainUsage.
func DescribeChains(all *snapshot.Histories, blankIn BlankFinder) []usage.Chain {
	var list []usage.Chain
	for _, h := range all.All() {
		if s := surveyChain(h, blankIn); s != nil {
			if c, err := s.describe(); err == nil {
				list = append(list, c)
			}
		}
	}
	return list
}

// chainSurvey measures one version of a chain.
type chainSurvey struct {
	history  *snapshot.History
	blankIn  BlankFinder
	census   *chain.Census
	base     string          // the directory of the base, if there is one
	accounts []usage.Account // of each layer, and then of the base
}

// surveyChain returns nil if the chain cannot be measured.
func surveyChain(h *snapshot.History, blankIn BlankFinder) *chainSurvey {
	if h.Open() != nil {
		return nil
	}
	s := &chainSurvey{history: h, blankIn: blankIn}
	err := h.WhileStored(func() (err error) {
		s.census, err = h.Chain.Census()
		return err
	})
	if err != nil || len(s.census.Layers) == 0 {
		return nil
	}
	s.base = h.BaseDir()
	for _, l := range s.census.Layers {
		s.accounts = append(s.accounts, usage.Account{Owner: l.Owner, Proxy: l.Deleted || !h.Images.EntryFor(l.Owner).Exists.Load()})
	}
	s.accounts = append(s.accounts, usage.Account{Owner: h.ID.Source, Proxy: s.base != h.ID.Source.String()})
	heir := slices.IndexFunc(s.accounts, func(a usage.Account) bool { return !a.Proxy })
	if heir < 0 {
		return nil
	}
	for n, a := range s.accounts {
		if !a.Proxy {
			heir = n
		}
		s.accounts[n].Owner = s.accounts[heir].Owner
	}
	return s
}

func (s *chainSurvey) describe() (c usage.Chain, err error) {
	c = usage.Chain{Name: s.history.ID.String(), Layers: s.census.Layers, AddSizes: s.addSizes}
	for n, l := range c.Layers {
		c.Layers[n].Account = s.accounts[n]
		log := usage.File{
			Name: c.Name + "/" + chain.Number(l.ID).String(), Account: s.accounts[n], Layers: c.Layers[:n+1],
			Map:      func(off int64, shared usage.Reflinks) (usage.Batch, error) { return s.mapLog(n, off, shared) },
			Reflinks: func() (usage.Reflinks, error) { return s.reflinks(n) },
		}
		if s.history.Stored.Load() { // or this would create the directory
			if log.Allocated, err = s.census.Allocated(n); err != nil {
				return c, err
			}
		}
		c.Logs = append(c.Logs, log)
	}
	if s.base == "" {
		return c, nil
	}
	c.Base = &usage.File{Name: s.base, Account: s.accounts[len(c.Layers)], Edits: s.census.BaseEdits, Layers: c.Layers, Map: s.mapBase}
	c.Base.Info, err = s.history.Disk.FromDir(s.base, datafile.Stat)
	return c, err
}

// read runs one step that reads the chain's indexes.
func (s *chainSurvey) read(step func() error) error {
	d := s.history.Disk
	if err := d.Enter(); err != nil {
		return err
	}
	defer d.Leave()
	return s.history.WhileStored(step)
}

func (s *chainSurvey) reflinks(at int) (usage.Reflinks, error) {
	d := s.history.Disk
	if !d.Reflink || !s.history.Stored.Load() {
		return usage.Reflinks{}, nil
	}
	if err := d.Enter(); err != nil {
		return usage.Reflinks{}, err
	}
	defer d.Leave()
	return s.census.Reflinks(at)
}

func (s *chainSurvey) mapLog(at int, off int64, shared usage.Reflinks) (b usage.Batch, err error) {
	err = s.read(func() error {
		claims, extents, err := s.census.LogClaims(at, off, shared)
		b = s.batch(claims, extents)
		return err
	})
	return b, err
}

func (s *chainSurvey) mapBase(off int64, _ usage.Reflinks) (b usage.Batch, err error) {
	m, err := s.readBase(off)
	if err != nil {
		return b, err
	}
	err = s.read(func() error {
		live, err := s.live(m.data)
		if err != nil {
			return err
		}
		claims, err := s.census.BaseClaims(m.data, live, m.end)
		b = s.batch(claims, m.extents)
		b.Cost += len(m.extents)
		return err
	})
	return b, err
}

// batch divides extents among the claims to them.
func (s *chainSurvey) batch(claims chain.Claims, extents []vfs.Extent) usage.Batch {
	b := usage.Batch{Next: claims.End, Depth: claims.Depth, Cost: claims.Cost}
	for _, c := range claims.List {
		for a := s.accounts[c.Reader]; c.Len() > 0; {
			e := extents[0]
			end := min(c.End, e.Offset+e.Length)
			if end <= c.Off {
				extents = extents[1:]
				continue
			}
			e.Offset, e.Length, e.Physical = c.Off, end-c.Off, e.Physical+c.Off-e.Offset
			b.Pieces, c.Off = append(b.Pieces, usage.Piece{Extent: e, Owner: a.Owner, Sole: c.Sole && !a.Proxy}), end
		}
	}
	return b
}

func (s *chainSurvey) addSizes(sizes map[usage.LayerID]int64, off int64) (next int64, err error) {
	m, err := s.readBase(off)
	if err != nil {
		return 0, err
	}
	data := s.withoutBlank(m.data)
	err = s.read(func() error {
		next, err = s.history.Chain.AddSizes(sizes, data, grid.Range{Off: off, End: m.end})
		return err
	})
	return next, err
}

// The following methods read a base's files, whether its Image is open or not.

// surveyExtents bounds the file's extents in one step, and the volume's extents that they span.
const surveyExtents = 128

// live returns the parts of the base's data that are not only there for snapshots.
func (s *chainSurvey) live(data grid.Ranges) (grid.Ranges, error) {
	h := s.history
	if s.base == h.Retired.Dir || len(data) == 0 {
		return nil, nil
	}
	var left grid.Ranges
	err := index.Peek(h.Disk, h.ID.Source, func(x *index.Reader) {
		g := h.Disk.Geometry
		for e := g.Extent(data[0].Off); e <= g.Extent(data[len(data)-1].End-1); e++ {
			if x.Record(e).Flags&index.Kept != 0 {
				left.Add(x.RangeOf(e))
			}
		}
	})
	return data.Without(left), err
}

// baseMap is a part of the extent map of a base, which is complete up to end.
type baseMap struct {
	extents []vfs.Extent
	data    grid.Ranges
	end     int64
}

// readBase holds no lock while it reads the map, like ImageExtents.
func (s *chainSurvey) readBase(off int64) (baseMap, error) {
	d, m := s.history.Disk, baseMap{end: usage.End}
	if s.base == "" {
		return m, nil
	}
	f, err := datafile.OpenForInspection(d, s.base)
	if err != nil {
		return m, err
	}
	defer f.Close()
	found := make([]vfs.Extent, surveyExtents)
	n, err := f.Extents(found, off)
	if errors.Is(err, block.ErrUnsupported) {
		n, err = datafile.SeekExtents(f, found, off)
	}
	if err != nil || n == 0 {
		return m, err
	}
	m.extents = found[:n]
	m.end = min(m.end, found[n-1].Offset+found[n-1].Length, found[0].Offset+surveyExtents*d.Geometry.ExtentSize)
	for _, e := range m.extents {
		m.data.Add(grid.Range{Off: e.Offset, End: min(m.end, e.Offset+e.Length)})
	}
	return m, nil
}

// withoutBlank returns the parts of a base's data that are not blank. It opens the image only if
// that is preallocated.
func (s *chainSurvey) withoutBlank(data grid.Ranges) grid.Ranges {
	d, source := s.history.Disk, s.history.ID.Source
	if len(data) == 0 || s.base != source.String() { // a retired base frees its blank ranges
		return data
	}
	if desc, err := d.Inspect(s.base, volume.ReadDescription); err != nil || !desc.Preallocated() {
		return data
	}
	return data.Without(s.blankIn(source, data.Bounds()))
}
