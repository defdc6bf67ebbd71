package cluster_test

import (
	"bytes"
	"encoding/base64"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// volumeUser is one of many attached volumes, with its client.
type volumeUser struct {
	name   string
	uris   cluster.URIs
	server *cluster.Server // the one that the client connects to
	conn   *raw
}

// volumeUsers creates and attaches n volumes with three replicas each.
func (r *racks) volumeUsers(t *testing.T, n int) []*volumeUser {
	t.Helper()
	createMany(t, r.Servers[0], n, 3)
	all := make([]*volumeUser, n)
	for i := range all {
		all[i] = &volumeUser{name: fmt.Sprintf("v%04d", i)}
	}
	r.attachAll(t, all)
	return all
}

func (r *racks) attachAll(t *testing.T, all []*volumeUser) {
	t.Helper()
	service := api(t, r.Servers[0])
	forAll(t, all, 8, func(v *volumeUser) error {
		a, err := service.Attach(t.Context(), &metapb.AttachRequest{Volume: &metapb.VolumeRef{Name: v.name}, Node: "host-" + v.name})
		if err != nil {
			return err
		}
		first := a.Endpoints[0]
		v.uris.TCP = fmt.Sprintf("nbd://%s/%s/%s", first.NbdAddress, a.Volume.Id, base64.RawURLEncoding.EncodeToString(a.Attachment.Token))
		for _, s := range r.Servers {
			if s.Node == first.Node {
				v.server = s
			}
		}
		return nil
	})
}

// forAll calls f for every volume, up to limit at a time, and returns how long that took.
func forAll(t *testing.T, all []*volumeUser, limit int, f func(*volumeUser) error) time.Duration {
	t.Helper()
	began := time.Now()
	var calls errgroup.Group
	calls.SetLimit(limit)
	for _, v := range all {
		calls.Go(func() error {
			if err := f(v); err != nil {
				return fmt.Errorf("volume %s: %w", v.name, err)
			}
			return nil
		})
	}
	testkit.Check(t, calls.Wait())
	return time.Since(began).Round(time.Millisecond)
}

func (v *volumeUser) connect() (err error) {
	v.conn, err = openTCP(v.server, v.uris)
	return err
}

func (v *volumeUser) content() []byte { return bytes.Repeat([]byte(v.name), 4096)[:4096] }

// use reads, writes and flushes one block.
func (v *volumeUser) use(off int64) error {
	return errors.Join(v.conn.read(off, make([]byte, 4096)), v.conn.write(off, v.content()), v.conn.flush())
}

// verify checks the block that use wrote.
func (v *volumeUser) verify(off int64) error {
	got := make([]byte, 4096)
	if err := v.conn.read(off, got); err != nil || bytes.Equal(got, v.content()) {
		return err
	}
	return fmt.Errorf("wrong data at %d", off)
}

// One read, write and flush on many volumes at once is slow and nothing worse: no request fails,
// no replica is marked out, no volume changes its primary and the Raft leader stays.
func TestBurstIsOnlySlow(t *testing.T) {
	r := startWithVolume(t, "24MiB", rig.Spec{})
	all := r.volumeUsers(t, scaled(300, 1000))
	r.AwaitVoters(t)
	term := metric(t, r.Servers[0], "gabion_raft_term")
	defer func() {
		r.noFailover(t)
		if now := metric(t, r.Servers[0], "gabion_raft_term"); now != term {
			t.Errorf("the Raft term rose from %v to %v", term, now)
		}
	}()
	for _, burst := range []struct {
		name string
		do   func(*volumeUser) error
	}{
		{"open", (*volumeUser).connect},
		{"read, first write, flush", func(v *volumeUser) error { return v.use(0) }},
		{"read, write to allocated space, flush", func(v *volumeUser) error { return v.use(512 * mib) }},
		{"write, flush", func(v *volumeUser) error { return errors.Join(v.conn.write(256*mib, v.content()), v.conn.flush()) }},
		{"verify", func(v *volumeUser) error {
			return errors.Join(v.verify(0), v.verify(256*mib), v.verify(512*mib), v.conn.disconnect())
		}},
	} {
		t.Logf("%s: %v for %d volumes", burst.name, forAll(t, all, len(all), burst.do), len(all))
	}
}

// noFailover fails the test if a server's log shows that it gave up on a replica, a server or a
// volume.
func (r *racks) noFailover(t *testing.T) {
	t.Helper()
	for _, s := range r.Servers {
		log := s.Log()
		for _, sign := range []string{"MemberLeft", "MemberJoined", "ReplicaUnreachable", "PrimaryDeposed", "did not answer a probe", "cannot serve the volume"} {
			for line := range strings.Lines(log) {
				if strings.Contains(line, sign) {
					t.Errorf("%s logged %q %d times, first: %s", s.Node, sign, strings.Count(log, sign), line)
					break
				}
			}
		}
	}
}
