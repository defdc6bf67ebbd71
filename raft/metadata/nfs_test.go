package metadata_test

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/internal/statetest"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metadata/metadatatest"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// sharedVolume applies commands to one detached volume of a fleet, and checks every invariant.
type sharedVolume struct {
	*statetest.Fleet
	t  *testing.T
	i  int
	id block.VolumeID
}

// The fleet's volume 4 has a primary, which must confirm each detach, and volume 9 never had one.
func newSharedVolume(t *testing.T, i int) sharedVolume {
	return sharedVolume{statetest.NewFleet(t, 3, 10, time.Unix(1, 0)), t, i, statetest.VolumeID(i)}
}

func (s sharedVolume) do(c *metapb.Command) error {
	s.t.Helper()
	before := s.View()
	c.Level = metadata.Level
	r := s.Apply(before.Index()+1, c)
	if err := errors.Join(metadata.Check(s.View()), metadatatest.CheckTransition(before, s.View())); err != nil {
		s.t.Fatalf("after %v: %v", c, err)
	}
	return r.Err
}

func (s sharedVolume) share(c *metapb.ShareCommand) error {
	s.t.Helper()
	c.VolumeId = s.id.String()
	return s.do(&metapb.Command{Kind: &metapb.Command_Share{Share: c}})
}

func (s sharedVolume) add(node string) (id string, err error) {
	id = block.NewUUID().String()
	return id, s.share(&metapb.ShareCommand{Kind: &metapb.ShareCommand_Add{Add: &metapb.ShareClient{Id: id, Node: node}}})
}

func (s sharedVolume) attachment(node string) *metapb.Attachment {
	return &metapb.Attachment{Id: block.NewUUID().String(), VolumeId: s.id.String(), Node: node, Token: make([]byte, 32)}
}

func (s sharedVolume) export(node string) (id string, err error) {
	a := s.attachment(node)
	return a.Id, s.share(&metapb.ShareCommand{Kind: &metapb.ShareCommand_Export{Export: a}})
}

func (s sharedVolume) attach(node string) error {
	return s.do(&metapb.Command{Kind: &metapb.Command_AttachVolume{AttachVolume: &metapb.AttachVolume{Attachment: s.attachment(node)}}})
}

func (s sharedVolume) detach(id string) error {
	return s.do(&metapb.Command{Kind: &metapb.Command_DetachVolume{DetachVolume: &metapb.DetachVolume{VolumeId: s.id.String(), AttachmentId: id}}})
}

func (s sharedVolume) confirm(id string) {
	s.Fenced(s.i, &metapb.FencedCommand{Kind: &metapb.FencedCommand_ConfirmDetach{ConfirmDetach: &metapb.ConfirmDetach{AttachmentId: id}}})
}

func (s sharedVolume) record(attachment string, serial uint64, owners ...string) error {
	return s.share(&metapb.ShareCommand{Kind: &metapb.ShareCommand_Owners{Owners: &metapb.RecordOwnersRequest{AttachmentId: attachment, Serial: serial, Owners: owners}}})
}

func (s sharedVolume) refuses(what string, err, want error) {
	s.t.Helper()
	if !errors.Is(err, want) {
		s.t.Errorf("%s: %v, want %v", what, err, want)
	}
}

func errorOfTwo(_ string, err error) error { return err }

func TestOneClientExportsAtATime(t *testing.T) {
	s := newSharedVolume(t, 4)
	a, b := testkit.Must(s.add("a")), testkit.Must(s.add("b"))
	s.refuses("a block device", s.attach("a"), block.ErrInUse)
	s.refuses("deleting", s.do(&metapb.Command{Kind: &metapb.Command_DeleteVolume{DeleteVolume: &metapb.DeleteVolume{Id: s.id.String()}}}), block.ErrInUse)
	s.refuses("an exporter that is no client", errorOfTwo(s.export("c")), block.ErrNotFound)
	first := testkit.Must(s.export("a"))
	s.refuses("a second exporter", errorOfTwo(s.export("b")), block.ErrInUse)

	testkit.Check(t, s.record(first, 1, "Linux NFSv4.2 "+a, "Linux NFSv4.2 machine/"+b, "a stranger"))
	testkit.Check(t, s.record(first, 2, "Linux NFSv4.2 machine/"+b))
	testkit.Check(t, s.record(first, 2, "Linux NFSv4.2 machine/"+b))
	s.refuses("a delayed record", s.record(first, 1, "Linux NFSv4.2 "+a), block.ErrStale)
	testkit.Check(t, s.detach(first))
	s.refuses("a revoked exporter's record", s.record(first, 3), block.ErrNotFound)
	s.refuses("an exporter before the fence", errorOfTwo(s.export("b")), block.ErrInUse)
	s.confirm(first)
	testkit.Must(s.export("b"))
	if share := s.View().Volume(s.id).GetShare(); share.Client(a).GetOwner() != "" || share.Client(b).GetOwner() == "" {
		t.Errorf("the next exporter gets %v", share)
	}
}

func TestMetadataBackupOmitsShares(t *testing.T) {
	s := newSharedVolume(t, 4)
	testkit.Must(s.add("a"))
	var backup bytes.Buffer
	testkit.Check(t, metadata.EncodeBackup(&backup, metadata.BackupHeader{}, s.View()))
	_, restored, err := metadata.DecodeBackup(backup.Bytes())
	testkit.Check(t, err)
	if restored.Users(s.id) != nil || s.View().Users(s.id) == nil {
		t.Error("only the live state must have the client")
	}
}

func TestShareLimit(t *testing.T) {
	s := newSharedVolume(t, 9)
	for i := range 256 {
		testkit.Must(s.add(fmt.Sprint("k", i)))
	}
	s.refuses("one more", errorOfTwo(s.add("last")), block.ErrNoSpace)
}

// Commands in any order keep the invariants, survive a snapshot, and can always be undone.
func TestRandomShareCommands(t *testing.T) {
	for seed := range uint64(20) {
		random, s := rand.New(rand.NewPCG(seed, 0)), newSharedVolume(t, []int{4, 9}[seed%2])
		t.Log("seed", seed)
		finish := func(a *metapb.Attachment) {
			if a.GetNfsClient() {
				testkit.Check(t, s.share(&metapb.ShareCommand{Kind: &metapb.ShareCommand_Remove{Remove: a.GetId()}}))
			} else if a.GetRevoking() {
				s.confirm(a.GetId())
			}
		}
		for range 150 {
			node, users := fmt.Sprint("k", random.IntN(3)), s.View().Users(s.id)
			switch step := random.IntN(8); {
			case step < 2:
				_, _ = s.add(node)
			case step < 4:
				_, _ = s.export(node)
			case len(users) == 0:
				testkit.Check(t, s.attach(node))
			case step < 6:
				testkit.Check(t, s.detach(users[random.IntN(len(users))].GetId()))
			default:
				finish(users[random.IntN(len(users))])
			}
		}
		var snapshot bytes.Buffer
		testkit.Check(t, metadata.Encode(&snapshot, s.View()))
		s.Restore(testkit.Must(metadata.Decode(&snapshot)))
		for _, a := range s.View().Users(s.id) {
			testkit.Check(t, s.detach(a.GetId()))
		}
		for _, a := range s.View().Attachments(s.id) {
			finish(a)
		}
		if left := s.View().Volume(s.id).GetShare(); left != nil {
			t.Fatalf("left: %v", left)
		}
	}
}
