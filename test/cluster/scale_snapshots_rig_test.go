package cluster_test

import (
	"bytes"
	"encoding/base64"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/nbd/client"
	apiclient "github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

const (
	databasePage        = 8 << 10
	databasePagesPerMiB = 3 // that a round rewrites
	databaseSnapshots   = 24
)

// database is a volume with three replicas that gets a snapshot and scattered writes in each round.
// One more block follows its pages, for a rig.Writer.
type database struct {
	*rig.Cluster
	size   int64 // of the pages
	api    *apiclient.Client
	conn   *client.Client
	random *rand.Rand

	round       uint16
	live        databaseState
	snapshots   []databaseState // oldest first
	filledSpace int64           // in use on a disk before the first snapshot
}

// databaseState is what the volume or a snapshot must contain.
type databaseState struct {
	name   string
	rounds []uint16 // by page: the last round that wrote it
}

func (s databaseState) ref() *metapb.VolumeRef { return &metapb.VolumeRef{Name: s.name} }

// content returns whole pages. No two blocks or versions of a block are equal.
func (s databaseState) content(off, length int64) []byte {
	p := make([]byte, 0, length)
	for at := off; at < off+length; at += rig.BlockSize {
		word := binary.BigEndian.AppendUint64(nil, ^(uint64(at)<<16 | uint64(s.rounds[at/databasePage])))
		p = append(p, bytes.Repeat(word, rig.BlockSize/len(word))...)
	}
	return p
}

func newDatabase(t *testing.T, size int64) *database {
	c := rig.Start(t, rig.Spec{Disks: rig.XFS(4<<30 + 8*size), Flags: []string{"--rebuild-after", "10s"}})
	d := &database{Cluster: c, size: size, random: seeded(t), live: databaseState{"v", make([]uint16, size/databasePage)}}
	d.api = testkit.Must(apiclient.Dial(c.Addresses()))
	t.Cleanup(func() { d.api.Close() })
	n1 := c.Servers[0]
	d.conn = c.Follow(t, volume(t, n1, "v", fmt.Sprint(size+rig.BlockSize), "--replicas", "3", "--durability", "flush", "--rack", n1.Rack))
	for off := int64(0); off < size; off += mib {
		_, err := d.conn.WriteAt(d.live.content(off, mib), off)
		testkit.Check(t, err)
	}
	d.rewrite(t)
	d.filledSpace = fileSystemUsed(t, n1.Disks[0])
	return d
}

// timeout limits a wait for work on the whole family.
func (d *database) timeout() time.Duration {
	return 3*time.Minute + time.Duration(d.size/mib)*time.Second/2
}

func (d *database) family() []databaseState { return append(slices.Clone(d.snapshots), d.live) }

func (d *database) changedPerRound() int64 { return d.size / mib * databasePagesPerMiB * databasePage }
func (d *database) changed() int64         { return int64(len(d.snapshots)) * d.changedPerRound() }
func (d *database) stored() int64          { return d.size + d.changed() }

func (d *database) rewrite(t *testing.T) {
	d.round++
	var writes errgroup.Group
	writes.SetLimit(32)
	for _, n := range d.random.Perm(len(d.live.rounds))[:d.changedPerRound()/databasePage] {
		d.live.rounds[n] = d.round
		writes.Go(func() error {
			off := int64(n) * databasePage
			_, err := d.conn.WriteAt(d.live.content(off, databasePage), off)
			return err
		})
	}
	testkit.Check(t, writes.Wait())
	testkit.Check(t, d.conn.Flush())
}

// age runs rounds, and returns the I/O of their snapshots. It deletes old snapshots only at the end,
// so that the counts leave that out.
func (d *database) age(t *testing.T, rounds int) (costs []rig.IO) {
	for range rounds {
		s, before := databaseState{fmt.Sprint("s", d.round), slices.Clone(d.live.rounds)}, d.IO(t)
		_, err := d.api.CutVolume(t.Context(), &metapb.CutVolumeRequest{Source: d.live.ref(), Volume: &metapb.CreateVolumeRequest{Name: s.name}, Snapshot: true})
		testkit.Check(t, err)
		d.snapshots, costs = append(d.snapshots, s), append(costs, d.IO(t).Sub(before))
		d.rewrite(t)
	}
	for ; len(d.snapshots) > databaseSnapshots; d.snapshots = d.snapshots[1:] {
		_, err := d.api.DeleteVolume(t.Context(), &metapb.DeleteVolumeRequest{Volume: d.snapshots[0].ref()})
		testkit.Check(t, err)
	}
	return costs
}

// awaitAll waits until the volume and each snapshot have been in some state.
func (d *database) awaitAll(t *testing.T, what string, reached func(*metapb.GetVolumeResponse) bool) {
	t.Helper()
	for _, member := range slices.Backward(d.family()) { // the order of copies
		testkit.Succeeds(t, d.timeout(), func() error {
			v, err := d.api.GetVolume(t.Context(), &metapb.GetVolumeRequest{Volume: member.ref()})
			if err == nil && !reached(v) {
				return fmt.Errorf("%s is not %s: %v", member.name, what, v)
			}
			return err
		})
	}
}

// awaitOn waits until a server has every extent group of the family, in sync.
func (d *database) awaitOn(t *testing.T, s *cluster.Server) {
	t.Helper()
	d.awaitAll(t, "complete on "+s.Node, func(v *metapb.GetVolumeResponse) bool {
		holders := slices.DeleteFunc(slices.Clone(v.Places), func(p *metapb.Place) bool { return p.ExtentGroups == 0 })
		return isInSyncOn(v, s.Node) && len(holders) == 3
	})
}

// scan verifies all pages in order.
func (s databaseState) scan(t *testing.T, conn *client.Client) {
	t.Helper()
	for off := int64(0); off < int64(len(s.rounds))*databasePage; off += mib {
		testkit.Check(t, s.compare(conn, off, mib))
	}
}

func (s databaseState) compare(conn *client.Client, off, length int64) error {
	got := make([]byte, length)
	if _, err := conn.ReadAt(got, off); err != nil {
		return fmt.Errorf("reading %s at %d: %w", s.name, off, err)
	}
	if at := firstDifference(got, s.content(off, length)); at >= 0 {
		return fmt.Errorf("%s is wrong at %d", s.name, off+int64(at))
	}
	return nil
}

// compareChanges verifies the pages in which s differs from one of its neighbours.
func (s databaseState) compareChanges(conn *client.Client, older, newer databaseState) error {
	var reads errgroup.Group
	reads.SetLimit(32)
	for n := range s.rounds {
		if older.rounds[n] != newer.rounds[n] {
			reads.Go(func() error { return s.compare(conn, int64(n)*databasePage, databasePage) })
		}
	}
	return reads.Wait()
}

// verifyOn reads a server's replicas, by making it their primary. It reads all of the volume and of
// the oldest snapshot, which depends on every log, and the changes of the other snapshots.
func (d *database) verifyOn(t *testing.T, s *cluster.Server) {
	t.Helper()
	family, corrupt := d.family(), metric(t, s, corruptBlocks)
	for i, snapshot := range d.snapshots {
		d.use(t, snapshot, s, func(conn *client.Client) {
			if i == 0 {
				snapshot.scan(t, conn)
			} else {
				testkit.Check(t, snapshot.compareChanges(conn, family[i-1], family[i+1]))
			}
		})
	}
	d.serveAt(t, d.live, s)
	d.live.scan(t, d.conn)
	d.serveAt(t, d.live, d.Servers[0])
	if n := metric(t, s, corruptBlocks) - corrupt; n > 0 {
		t.Errorf("%s had to read %v blocks from other replicas", s.Node, n)
	}
}

// use attaches a snapshot while f runs, with s as its primary. Unlike useVolume, it starts no process.
func (d *database) use(t *testing.T, snapshot databaseState, s *cluster.Server, f func(*client.Client)) {
	t.Helper()
	r, err := d.api.Attach(t.Context(), &metapb.AttachRequest{Volume: snapshot.ref(), Node: s.Node, ReadOnly: true})
	testkit.Check(t, err)
	export := r.GetVolume().GetId() + "/" + base64.RawURLEncoding.EncodeToString(r.GetAttachment().GetToken())
	conn, err := client.Dial(t.Context(), client.Target{Network: "unix", Address: s.Socket, Export: export}, client.Config{})
	testkit.Check(t, err)
	defer conn.Abort()
	d.serveAt(t, snapshot, s)
	f(conn)
	testkit.Check(t, conn.Close())
	_, err = d.api.Detach(t.Context(), &metapb.DetachRequest{Volume: snapshot.ref(), Node: s.Node})
	testkit.Check(t, err)
}

func (d *database) serveAt(t *testing.T, member databaseState, s *cluster.Server) {
	t.Helper()
	testkit.Succeeds(t, time.Minute, func() error { // a busy machine can mark a replica out briefly
		_, err := d.api.MoveVolume(t.Context(), &metapb.MoveVolumeRequest{Volume: member.ref(), Node: s.Node})
		return err
	})
}
