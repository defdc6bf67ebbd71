package metadata

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// TestSharingAgainstModel attaches, formats, writes and detaches one volume, plain or encrypted.
func TestSharingAgainstModel(t *testing.T) {
	t.Parallel()
	for i := range uint64(30) {
		t.Run(fmt.Sprint("seed=", *seed, ",", i), func(t *testing.T) {
			againstModel(t, &generator{source: rand.New(rand.NewPCG(*seed, i)), sharing: true}, 80)
		})
	}
}

// share makes a command about the attachments of volume v1, or one that prepares for them.
func (g *generator) share(c *metapb.Command, v *View) {
	vol := id("v1")
	switch k := g.IntN(20); {
	case levelOf(v) < 9 || len(v.Nodes()) < 3:
		c.Kind = g.putNode()
	case v.Volume(volumeID(vol)) == nil:
		p := g.policy()
		p.Replicas, p.Encrypted = 1, g.IntN(2) == 0
		c.Kind = &metapb.Command_CreateVolume{CreateVolume: &metapb.CreateVolume{Id: vol, Name: "a", Size: g.size(), Policy: p}}
	case k < 9:
		g.ids++
		c.Kind = &metapb.Command_AttachVolume{AttachVolume: &metapb.AttachVolume{Attachment: &metapb.Attachment{
			Id: id(fmt.Sprint("a", g.ids)), VolumeId: vol, Node: g.one("k1", "k2", "k3", "k4"), Token: fmt.Appendf(nil, "%032d", g.ids),
			ReadOnly: g.IntN(3) == 0, Shared: !g.seldom(), SoleWriter: g.seldom(), Alone: g.seldom(), Foreign: g.seldom(),
		}}}
	case k < 13:
		c.Kind = &metapb.Command_DetachVolume{DetachVolume: &metapb.DetachVolume{VolumeId: vol, AttachmentId: g.attachment(v, vol)}}
	case k < 15:
		format := metapb.Volume_STARTED
		if g.IntN(3) == 0 {
			format = metapb.Volume_DONE
		}
		c.Kind = &metapb.Command_SetFormat{SetFormat: &metapb.SetFormat{VolumeId: vol, AttachmentId: g.attachment(v, vol), Format: format}}
	case k < 16 && v.Grant(volumeID(vol)) == nil:
		c.Kind = &metapb.Command_GrantPrimary{GrantPrimary: &metapb.GrantPrimary{VolumeId: vol, Node: "n1", Process: v.Node("n1").GetProcess()}}
	default:
		c.Kind = &metapb.Command_Fenced{Fenced: g.fenced(v, vol)}
	}
}

// admits reports whether a volume with attachments takes another. It checks them as a set, not in
// pairs.
func (v *modelVolume) admits(next modelAttachment) bool {
	all := append(slices.Collect(maps.Values(v.attached)), next)
	count := func(is func(modelAttachment) bool) (n int) {
		for _, a := range all {
			if is(a) {
				n++
			}
		}
		return n
	}
	writers := count(func(a modelAttachment) bool { return !a.readOnly })
	mayFormat := v.format == metapb.Volume_STARTED || v.format == metapb.Volume_NONE && len(v.extentGroups) == 0
	switch {
	case writers == 0:
		return count(func(a modelAttachment) bool { return a.alone }) == 0
	case v.encrypted && mayFormat, writers > 1 && count(func(a modelAttachment) bool { return a.sole }) > 0:
		return false
	}
	return count(func(a modelAttachment) bool { return a.shared }) == len(all)
}

func TestCheckSeesBrokenSharing(t *testing.T) {
	s := prepared(t, "alpha")
	for i := range maxWriters {
		s.must(&metapb.Command{Level: 9, Kind: &metapb.Command_AttachVolume{AttachVolume: &metapb.AttachVolume{Attachment: &metapb.Attachment{
			Id: id(fmt.Sprint("a", i+1)), VolumeId: id("v1"), Node: fmt.Sprintf("k%02d", i), Token: []byte("0123456789abcdef"), Shared: true,
		}}}})
	}
	good := s.View()
	with := func(change func(v *volume, first *metapb.Attachment)) *View {
		w := *good
		old, _ := good.volumes.Get(volumeID("v1"))
		next := old.changed()
		next.attachments = slices.Clone(old.attachments)
		next.attachments[0] = proto.CloneOf(old.attachments[0])
		change(next, next.attachments[0])
		w.volumes = good.volumes.Set(volumeID("v1"), next)
		return &w
	}
	exclusiveReader := with(func(_ *volume, a *metapb.Attachment) { a.Shared, a.ReadOnly = false, true })
	for says, v := range map[string]*View{
		`node "k00" writes`: with(func(_ *volume, a *metapb.Attachment) { a.Shared = false }),
		"the 15 writers":    exclusiveReader,
		"the 16 writers":    with(func(_ *volume, a *metapb.Attachment) { a.SoleWriter = true }),
		"may format":        with(func(_ *volume, a *metapb.Attachment) { a.Foreign = false }),
		"in format NONE": with(func(v *volume, _ *metapb.Attachment) {
			v.Policy = proto.CloneOf(v.Policy)
			v.Policy.Encrypted, v.Size, v.WantedSize = true, 1<<30, 1<<30
		}),
		"17 writers": with(func(v *volume, a *metapb.Attachment) {
			extra := proto.CloneOf(a)
			extra.Id, extra.Node = id("a99"), "k99"
			v.attachments = append(v.attachments, extra)
		}),
	} {
		if err := Check(v); err == nil || !strings.Contains(err.Error(), says) {
			t.Errorf("got %v, want %q", err, says)
		}
	}
	if err := checkTransition(good, exclusiveReader); err == nil || !strings.Contains(err.Error(), "changed its mode") {
		t.Errorf("another mode: %v", err)
	}
}
