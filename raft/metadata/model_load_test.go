package metadata

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// TestLoadsAgainstModel lets several loaders compete for a volume, while others try to use it and
// its cache epoch rises.
func TestLoadsAgainstModel(t *testing.T) {
	t.Parallel()
	for i := range uint64(4) {
		t.Run(fmt.Sprint("seed=", *seed, ",", i), func(t *testing.T) {
			againstModel(t, &generator{source: rand.New(rand.NewPCG(*seed, i)), loading: true}, 200)
		})
	}
}

// load makes a command about the volume named "loaded", or one that prepares for it.
func (g *generator) load(c *metapb.Command, v *View) {
	vol := v.VolumeByName("loaded")
	loader := vol.GetLoad().GetLoader()
	if loader == "" || g.IntN(4) == 0 {
		loader = g.one("k1", "k2", "k3")
	}
	g.ids++
	switch k := g.IntN(30); {
	case levelOf(v) < 9 || len(v.Nodes()) < 3:
		c.Kind = g.putNode()
	case vol == nil || k < 1:
		p := g.policy()
		p.Replicas, p.Access = 1, metapb.Policy_CLUSTER
		c.Kind = &metapb.Command_CreateVolume{CreateVolume: &metapb.CreateVolume{
			Id: id(fmt.Sprint("v", g.ids)), Name: "loaded", Size: 1 << 20, Policy: p, Load: &metapb.Load{Origin: g.one("backup a", "backup b")},
		}}
	case k < 2 || k < 8 && !vol.Loading():
		c.Kind = &metapb.Command_DeleteVolume{DeleteVolume: &metapb.DeleteVolume{Id: vol.Id}}
	case k < 5:
		c.Kind = &metapb.Command_AttachVolume{AttachVolume: &metapb.AttachVolume{Attachment: &metapb.Attachment{
			Id: id(fmt.Sprint("a", g.ids)), VolumeId: vol.Id, Node: loader, Token: fmt.Appendf(nil, "%032d", g.ids),
		}}}
	case k < 8:
		c.Kind = &metapb.Command_DetachVolume{DetachVolume: &metapb.DetachVolume{VolumeId: vol.Id, AttachmentId: g.attachment(v, vol.Id)}}
	case k < 9:
		c.Kind = &metapb.Command_SetFormat{SetFormat: &metapb.SetFormat{VolumeId: vol.Id, AttachmentId: g.attachment(v, vol.Id), Format: metapb.Volume_STARTED}}
	case k < 10:
		c.Kind = &metapb.Command_ResizeVolume{ResizeVolume: &metapb.ResizeVolume{Id: vol.Id, Size: 2 << 20}}
	case k < 11:
		c.Kind = &metapb.Command_CreateVolume{CreateVolume: g.clone(v, vol.Id)}
	case k < 13:
		c.Kind = &metapb.Command_GrantPrimary{GrantPrimary: &metapb.GrantPrimary{VolumeId: vol.Id, Node: "n1", Process: v.Node("n1").GetProcess()}}
	case k < 17:
		f := g.fenced(v, vol.Id)
		if takeover := f.GetTakeover(); takeover != nil {
			takeover.RaiseCacheEpoch = true
		}
		c.Kind = &metapb.Command_Fenced{Fenced: f}
	default:
		u := &metapb.UpdateLoadRequest{
			VolumeId: vol.Id, Loader: loader, Step: []metapb.UpdateLoadRequest_Step{0, 1, 1, 2, 2, 2, 3, 4, 4, 5}[g.IntN(10)], Replaces: vol.Load.Loader,
			Offset: []int64{vol.Size / 2, vol.Size, vol.Size, vol.Size + 1}[g.IntN(4)], CacheEpoch: vol.CacheEpoch, Failure: "broken", Permanent: g.seldom(),
		}
		if g.seldom() {
			u.Replaces, u.CacheEpoch = "k1", 1
		}
		c.Kind = &metapb.Command_UpdateLoad{UpdateLoad: u}
	}
}

type modelLoad struct {
	origin, loader, failure string
	offset                  int64
	epoch                   uint64
	permanent, finished     bool
}

func modelLoadOf(l *metapb.Load) modelLoad {
	return modelLoad{l.GetOrigin(), l.GetLoader(), l.GetFailure(), l.GetOffset(), l.GetCacheEpoch(), l.GetPermanent(), l.GetFinished()}
}

func (l modelLoad) running() bool { return l.origin != "" && !l.finished }

func usesLoads(c *metapb.Command) bool {
	return c.GetUpdateLoad() != nil || c.GetCreateVolume().GetLoad() != nil
}

func (v *modelVolume) updateLoad(c *metapb.UpdateLoadRequest) error {
	l := &v.load
	switch step := c.Step; {
	case l.finished && (c.Loader == l.loader || step == metapb.UpdateLoadRequest_BEGIN || step == metapb.UpdateLoadRequest_RELEASE):
	case step == metapb.UpdateLoadRequest_RELEASE:
		return block.ErrPrecondition
	case step == metapb.UpdateLoadRequest_BEGIN && (c.Replaces == l.loader || c.Loader == l.loader):
		l.loader = c.Loader
	case c.Loader != l.loader:
		return block.ErrStale
	case step == metapb.UpdateLoadRequest_FAIL:
		l.failure, l.permanent = c.Failure, c.Permanent
	case step == metapb.UpdateLoadRequest_PROGRESS && c.Offset <= v.size:
		if c.CacheEpoch != v.epoch {
			return block.ErrCacheLost
		}
		if l.epoch != v.epoch || c.Offset > l.offset {
			l.offset = c.Offset
		}
		l.epoch, l.failure, l.permanent = v.epoch, "", false
	case step != metapb.UpdateLoadRequest_FINISH:
		return block.ErrInvalid
	case l.offset < v.size:
		return block.ErrPrecondition
	case l.epoch < v.epoch:
		return block.ErrCacheLost
	case len(v.attached) > 0:
		return block.ErrInUse
	default:
		l.finished, l.failure, l.permanent = true, "", false
	}
	return nil
}

func TestNewLoadsAreValidated(t *testing.T) {
	for name, c := range map[string]*metapb.CreateVolume{
		"empty":             {Load: &metapb.Load{}},
		"origin and target": {Load: &metapb.Load{Origin: "o", Target: "t", Backup: "b"}},
		"no backup":         {Load: &metapb.Load{Target: "t"}},
		"no target":         {Load: &metapb.Load{Backup: "b"}},
		"already finished":  {Load: &metapb.Load{Origin: "o", Finished: true}},
		"an offset":         {Load: &metapb.Load{Origin: "o", Offset: 4096}},
		"too long":          {Load: &metapb.Load{Origin: strings.Repeat("o", maxLoadContent+1)}},
		"two lines":         {Load: &metapb.Load{Origin: "o\no"}},
		"a clone":           {Load: &metapb.Load{Origin: "o"}, Source: id("v1")},
	} {
		if err := checkNewLoad(c); !errors.Is(err, block.ErrInvalid) {
			t.Errorf("%s: %v", name, err)
		}
	}
	if err := checkNewLoad(&metapb.CreateVolume{Load: &metapb.Load{Target: "t", Backup: "b"}}); err != nil {
		t.Error(err)
	}
}

// Stale metadata may show a load that has since finished. Loading again would overwrite newer data.
func TestSuspendedLoadWaitsForTheOperator(t *testing.T) {
	v := &volume{Volume: &metapb.Volume{Name: "db", Size: 4096, Load: &metapb.Load{Origin: "o", Loader: "k1"}}}
	v.suspendLoad()
	begin := &metapb.UpdateLoadRequest{Step: metapb.UpdateLoadRequest_BEGIN, Loader: "k2"}
	for _, err := range []error{v.mayUpdateLoad(begin), v.admits("k1"), v.admits("k2")} {
		if !errors.Is(err, block.ErrPrecondition) {
			t.Errorf("a suspended load admits a loader: %v", err)
		}
	}
	release := &metapb.UpdateLoadRequest{Step: metapb.UpdateLoadRequest_RELEASE}
	if err := errors.Join(v.mayUpdateLoad(release), v.stepLoad(release), v.admits("k3")); err != nil {
		t.Errorf("after the release: %v", err)
	}
}

func TestLoadCannotFinishInALaterCacheEpoch(t *testing.T) {
	v := &volume{Volume: &metapb.Volume{Name: "db", Size: 4096, CacheEpoch: 2, Load: &metapb.Load{Origin: "o", Offset: 4096, CacheEpoch: 1}}}
	if err := v.stepLoad(&metapb.UpdateLoadRequest{Step: metapb.UpdateLoadRequest_FINISH}); !errors.Is(err, block.ErrCacheLost) || v.Loaded() != 0 {
		t.Errorf("got %v, with %d bytes loaded", err, v.Loaded())
	}
}
