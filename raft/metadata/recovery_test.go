package metadata

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// recover replaces the state by the first of the next epoch.
func (s *checked) recover(keep ...string) {
	s.t.Helper()
	stale := s.View()
	hash := hashOf(stale)
	v, err := NewEpoch(stale, Epoch{Number: stale.Epoch() + 1, Keep: keep})
	if err != nil || hashOf(stale) != hash {
		s.t.Fatalf("the recovery failed or modified the stale state: %v", err)
	}
	s.Restore(v)
	s.next = v.Index()
}

func recoveryStep(short string, c *metapb.RecoveryCommand) *metapb.Command {
	c.VolumeId = id(short)
	return &metapb.Command{Level: 9, Kind: &metapb.Command_Recovery{Recovery: c}}
}

func adoption(short string, description []byte) *metapb.Command {
	return recoveryStep(short, &metapb.RecoveryCommand{Step: &metapb.RecoveryCommand_Adopt_{Adopt: &metapb.RecoveryCommand_Adopt{Description: description, Size: 1 << 30}}})
}

func described(short, name string, createdAt int64) *metapb.Volume {
	return &metapb.Volume{Id: id(short), Name: name, CreatedAt: createdAt, Policy: create(short, name, 0).GetCreateVolume().Policy}
}

// opening opens a volume with its first extent group on d1.
func opening(v *View, short string, newer *metapb.Volume) *metapb.Command {
	o := &metapb.RecoveryCommand_Open{
		Version:    v.Volume(volumeID(short)).Version,
		Replicas:   []*metapb.RecoveryCommand_Replica{{DiskId: id("d1"), In: true, Admitted: 1}},
		Placements: []*metapb.RecoveryCommand_Placement{{Disks: []string{id("d1")}, ExtentGroups: []uint32{0}}},
	}
	if newer != nil {
		o.Description = []byte(newer.Description())
	}
	return recoveryStep(short, &metapb.RecoveryCommand{Step: &metapb.RecoveryCommand_Open_{Open: o}})
}

// Any state can start an epoch, and no ordinary command then acts on a closed volume's stale data.
func TestNewEpochFromRandomStates(t *testing.T) {
	t.Parallel()
	for i := range 8 {
		seed := rand.Uint64()
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			g := &generator{source: rand.New(rand.NewPCG(seed, 0)), moving: i%4 == 1, scrubbing: i%4 == 2, loading: i%4 == 3}
			s := newChecked(t)
			for range 120 {
				s.apply(g.command(s.View()))
			}
			stale := s.View()
			s.recover("n1", "n2")
			s.State = throughSnapshot(t, s.State)
			first := s.View()
			if first.Epoch() != 1 || first.AttachmentCount() != 0 || len(first.Closed("", 0)) != stale.VolumeCount() {
				t.Fatalf("epoch %d has %d attachments and %d closed volumes", first.Epoch(), first.AttachmentCount(), len(first.Closed("", 0)))
			}
			for l := range first.Layouts() {
				t.Fatalf("the planner sees volume %s", l.ID)
			}
			for id := range first.Unsettled() {
				t.Fatalf("volume %s has background work", id)
			}
			for range 60 {
				c := g.command(s.View())
				s.apply(c)
				for id, was := range entries(first.volumes) {
					now, ok := s.View().volumes.Get(id)
					if ok && (!now.closed() || now.extentGroups != was.extentGroups || now.grant != was.grant || now.Size != was.Size ||
						min(now.grant.Generation, now.Version, now.CacheEpoch) < 1<<epochShift) {
						t.Fatalf("after %v, the closed volume is %v", c, now.Volume)
					}
				}
			}
		})
	}
}

func TestNewEpochRefusals(t *testing.T) {
	s := prepared(t, "a")
	s.recover("n1")
	for _, e := range []Epoch{{Number: 1}, {Number: MaxEpoch + 1}, {Number: 2, Index: s.next}} {
		if _, err := NewEpoch(s.View(), e); !errors.Is(err, block.ErrInvalid) {
			t.Errorf("%+v: %v", e, err)
		}
	}
	if _, err := NewEpoch(New().View(), Epoch{Number: 1}); !errors.Is(err, block.ErrPrecondition) {
		t.Errorf("without a cluster: %v", err)
	}
	last, err := NewEpoch(s.View(), Epoch{Number: MaxEpoch})
	testkit.Check(t, err)
	if vol := last.VolumeByName("a"); vol.Version >= 1<<53 || !proto.Equal(vol.Recovery, s.View().VolumeByName("a").Recovery) {
		t.Errorf("a second recovery gives %v", vol)
	}
}

func TestNewEpochForgetsKeysAndTokens(t *testing.T) {
	s := prepared(t)
	key := func(role metapb.Identity_Role, name string, n byte) *metapb.Credential {
		c := &metapb.Credential{Identity: &metapb.Identity{Role: role, Name: name}, Fingerprint: append(make([]byte, 31), n), ExpiresAt: 1}
		if role == metapb.Identity_SERVER {
			c.ExpiresAt, c.SealingKey, c.SealedCaKey = 0, []byte{n}, []byte{n}
		}
		return c
	}
	stale := *s.View()
	stale.level = 9
	stale.security = &metapb.Security{
		Version: 1, Trust: &metapb.Trust{Mode: metapb.TLSMode_TLS_REQUIRED, Ca: []byte{1}}, CertificateLifetime: int64(metapb.DefaultCertificateLifetime),
		Credentials: []*metapb.Credential{key(metapb.Identity_SERVER, "n1", 1), key(metapb.Identity_SERVER, "n2", 2), key(metapb.Identity_ADMIN, "ann", 3)},
		Tokens:      []*metapb.JoinToken{{Digest: make([]byte, 32)}}, Revoked: []*metapb.Identity{serverIdentity("n9")},
	}
	s.Restore(&stale)
	s.recover("n1")
	if got := s.View().Security(); len(got.Tokens) != 0 || len(got.Revoked) != 1 || len(got.Credentials) != 1 || got.Credentials[0].Identity.Name != "n1" {
		t.Errorf("the new epoch trusts %v", got)
	}
}

func TestAdoptionGivesTheNameToTheNewerVolume(t *testing.T) {
	long := strings.Repeat("é", maxName/2)
	s := prepared(t, long, "gone")
	s.must(remove("v2"))
	s.recover("n1")
	s.must(adoption("v3", []byte(described("v3", long, 20).Description())))
	if got := s.View().VolumeByName(long).GetId(); got != id("v3") || s.View().VolumeCount() != 2 {
		t.Errorf("the name belongs to %s", got)
	}
	// The test's ids begin alike, so the other name is taken too.
	if r := s.apply(adoption("v4", []byte(described("v4", long, 10).Description()))); !errors.Is(r.Err, block.ErrExists) {
		t.Errorf("a third volume of that name: %v", r.Err)
	}
	s.must(remove("v1"))
	s.must(adoption("v4", []byte(described("v4", long, 10).Description())))
	if got := s.View().VolumeByName(long).GetId(); got != id("v3") {
		t.Errorf("the older volume %s took the name", got)
	}
	if s.must(adoption("v2", []byte(described("v2", "gone", 0).Description()))).Changed {
		t.Error("a deleted volume was adopted")
	}
}

func TestRecoveredVolumeIsNotFormattedLoadedOrExpired(t *testing.T) {
	s := prepared(t, "a")
	s.recover("n1")
	loading := described("v2", "b", 1)
	loading.Load = &metapb.Load{Origin: "a file"}
	s.must(adoption("v2", []byte(loading.Description())))
	s.must(opening(s.View(), "v2", loading))
	if l := s.View().VolumeByName("b").Load; !l.GetSuspended() {
		t.Errorf("the adopted volume has the load %v", l)
	}

	newer := described("v1", "a", 0)
	newer.Policy.SnapshotSchedule, newer.Policy.Replicas = "1h", 3
	outdated := opening(s.View(), "v1", newer)
	outdated.GetRecovery().GetOpen().Version--
	if r := s.apply(outdated); !errors.Is(r.Err, block.ErrStale) {
		t.Errorf("an outdated command: %v", r.Err)
	}
	beyond := opening(s.View(), "v1", newer)
	beyond.GetRecovery().GetOpen().Placements[0].ExtentGroups[0] = 99
	if r := s.apply(beyond); !errors.Is(r.Err, block.ErrCorrupt) {
		t.Errorf("an extent group beyond the size: %v", r.Err)
	}
	c := opening(s.View(), "v1", newer)
	c.GetRecovery().GetOpen().Sealed = 5 << epochShift // by another recovery from the same backup
	s.must(c)
	vol := s.View().VolumeByName("a")
	if vol.Format != metapb.Volume_DONE || vol.Wanted().Replicas != 3 || !vol.Schedules.GetSnapshot().GetRetentionSuspended() ||
		s.View().Grant(volumeID("v1")).Generation <= 5<<epochShift {
		t.Errorf("the volume opened as %v in %v", vol, s.View().Grant(volumeID("v1")))
	}
	if s.must(c).Changed {
		t.Error("the repeated command changed the open volume")
	}
}

func TestWorkingDiskStaysWhileAVolumeIsClosed(t *testing.T) {
	s := prepared(t, "a")
	s.recover("n1")
	removal := &metapb.Command{Level: Level, Kind: &metapb.Command_RemoveDisk{RemoveDisk: &metapb.RemoveDisk{DiskId: id("d1")}}}
	if r := s.apply(removal); !errors.Is(r.Err, block.ErrInUse) {
		t.Fatalf("removing a disk that only looks empty: %v", r.Err)
	}
	s.must(remove("v1"))
	s.must(removal)
}

// No description on a disk can produce a state that breaks an invariant or cannot be loaded.
func FuzzAdopt(f *testing.F) {
	snapshot := described("v2", "a", 1)
	snapshot.Snapshot, snapshot.Source = true, &metapb.Source{VolumeId: id("v1")}
	f.Add([]byte(snapshot.Description()))
	snapshot.Source.VolumeId = id("v2")
	f.Add([]byte(snapshot.Description()))
	f.Add([]byte(described("v2", "b", 1).Description()))
	f.Add([]byte{0xff})
	f.Fuzz(func(t *testing.T, description []byte) {
		s := prepared(t, "a")
		s.recover("n1")
		s.apply(adoption("v2", description))
		throughSnapshot(t, s.State)
	})
}

// filling returns a state in which the volume "live" lacks its first MiB.
func filling(t *testing.T) *checked {
	s := prepared(t, "a")
	c := create("v2", "live", gib)
	c.GetCreateVolume().Load = &metapb.Load{Target: "default", Backup: "b", Live: true}
	if c.Level = OldestLevel; !errors.Is(checkLevel(c, features), block.ErrUnavailable) {
		t.Error("a live restore needs no new level")
	}
	c.Level = Level
	s.must(c)
	for _, step := range []metapb.UpdateLoadRequest_Step{metapb.UpdateLoadRequest_BEGIN, metapb.UpdateLoadRequest_FINISH} {
		in := &metapb.UpdateLoadRequest{VolumeId: volumeID("v2").String(), Loader: "loader", Step: step, Offset: 1 << 20}
		s.must(&metapb.Command{Level: Level, Kind: &metapb.Command_UpdateLoad{UpdateLoad: in}})
	}
	return s
}

func TestStaleStateNeverFillsAVolume(t *testing.T) {
	s := filling(t)
	vol := s.View().VolumeByName("live")
	if described, err := metapb.ParseDescription(volumeID("v2"), vol.Description()); err != nil || !described.Loading() || !vol.Filling() || vol.Format != metapb.Volume_DONE {
		t.Errorf("the volume %v is described as %v: %v", vol, described, err)
	}
	old := s.View().AtOldestLevel()
	s.recover("n1")
	for _, v := range []*View{old, s.View()} {
		if vol := v.VolumeByName("live"); vol.Filling() || !vol.Loading() || !vol.Load.Suspended {
			t.Errorf("the stale volume has the load %v", vol.Load)
		}
	}
	if old.VolumeByName("live").Load.Live || !s.View().VolumeByName("live").Load.Live {
		t.Error("exactly the recovered load must say that it was live")
	}
}
