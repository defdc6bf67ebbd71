package cluster_test

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net"
	"os"
	"path"
	"sync"
	"testing"

	"google.golang.org/grpc"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/loopback"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/server/backup/transfer"
	"github.com/gabion-storage/gabion/test/cluster"
)

// mortal is a client that dies before its nth metadata call or NBD request. Nothing that it sends
// afterwards arrives, so it cannot clean up.
type mortal struct {
	transfer.Cluster
	ctx  context.Context
	kill func()

	mu     sync.Mutex
	left   int
	diedAt string // empty while it lives
	nbd    string // the server's address
}

func newMortal(t *testing.T, s *cluster.Server, steps int) *mortal {
	m := &mortal{left: steps}
	m.ctx, m.kill = context.WithCancel(t.Context())
	proxy := loopback.Listen(t)
	c, err := client.Dial([]string{s.MetadataAddress()}, grpc.WithChainUnaryInterceptor(m.intercept(proxy.Addr().String())))
	testkit.Check(t, err)
	m.API = c
	var relays sync.WaitGroup
	relays.Go(func() {
		for conn, err := proxy.Accept(); err == nil; conn, err = proxy.Accept() {
			relays.Go(func() { m.relay(conn) })
		}
	})
	t.Cleanup(func() {
		m.kill()
		_, _ = proxy.Close(), c.Close()
		relays.Wait()
	})
	return m
}

// survives counts a step.
func (m *mortal) survives(step string) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.left--; m.left == -1 {
		m.diedAt = step
		m.kill()
	}
	return m.left >= 0
}

func (m *mortal) death() string {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.diedAt
}

func (m *mortal) intercept(proxy string) grpc.UnaryClientInterceptor {
	return func(ctx context.Context, method string, in, out any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption) error {
		step := path.Base(method)
		if u, ok := in.(*metapb.UpdateLoadRequest); ok {
			step = u.GetStep().String()
		}
		if !m.survives(step) {
			return metapb.ToStatus(fmt.Errorf("%w: killed", block.ErrPermission))
		}
		err := invoke(ctx, method, in, out, conn, options...)
		if r, ok := out.(*metapb.AttachResponse); ok && err == nil {
			m.mu.Lock()
			defer m.mu.Unlock()
			m.nbd, r.Endpoints[0].NbdAddress = r.GetEndpoints()[0].GetNbdAddress(), proxy
		}
		return err
	}
}

// relay passes on NBD requests, which it finds by their magic number.
func (m *mortal) relay(from net.Conn) {
	defer from.Close()
	m.mu.Lock()
	to, err := net.Dial("tcp", m.nbd)
	m.mu.Unlock()
	if err != nil {
		return
	}
	var replies sync.WaitGroup
	replies.Go(func() { _, _ = io.Copy(from, to) })
	defer replies.Wait()
	defer to.Close()
	magic, buffer := []byte{0x25, 0x60, 0x95, 0x13}, make([]byte, 2*mib)
	for n, err := from.Read(buffer); err == nil; n, err = from.Read(buffer) {
		for i, part := range bytes.Split(buffer[:n], magic) {
			if i > 0 && !m.survives("NBD") {
				return
			} else if i > 0 {
				_, _ = to.Write(magic) // the client notices a broken connection
			}
			_, _ = to.Write(part)
		}
	}
}

// The servers' target has only the first backup, so the test alone applies the second. That one
// changes, discards and adds chunks, and grows the volume.
func TestStandbyKilledAtEveryStep(t *testing.T) {
	all, allDir := directoryVault(t)
	firstDir := tempDir(t)
	s := standbyServer(t, firstDir)
	cli(t, s, "volume", "create", "db", "--size", "4MiB")
	old := changeSource(t, s, 1, [2]int64{0, 4 * mib}, [2]int64{})
	first := all.create(t, s, "db")
	testkit.Check(t, os.CopyFS(firstDir, os.DirFS(allDir)))
	cli(t, s, "volume", "resize", "db", "--size", "8MiB")
	latest := changeSource(t, s, 2, [2]int64{3 * mib, 5 * mib}, [2]int64{mib / 2, 2 * mib})
	second := all.create(t, s, "db")
	repo, err := backup.Open(t.Context(), backup.Target{URL: allDir})
	testkit.Check(t, err)

	apply := func(t *testing.T, m *mortal, v *metapb.Volume) {
		if _, err := m.Apply(m.ctx, repo, second.ID, v, nil); (err != nil) != (m.death() != "") {
			t.Fatalf("the round died at %q, and returned %v", m.death(), err)
		}
	}
	deaths := map[string]int{}
	for n := 0; deaths[""] == 0 && !t.Failed(); n++ {
		for _, resumes := range []bool{false, true} {
			t.Run(fmt.Sprintf("step %d, resumed %t", n, resumes), func(t *testing.T) {
				name := fmt.Sprint("copy", n, resumes)
				cli(t, s, createStandby(name, "db", "--interval", "24h")...)
				awaitStandby(t, s, name, "applies the first backup", func(v shownStandby) bool { return v.Standby.Backup == first.ID })
				r, err := api(t, s).GetVolume(t.Context(), &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Name: name}})
				testkit.Check(t, err)
				follower, want := newMortal(t, s, n), old
				apply(t, follower, r.GetVolume())
				deaths[follower.death()]++
				if resumes {
					apply(t, newMortal(t, s, 1000), r.GetVolume())
				}
				if resumes || follower.death() == "" {
					want = latest
				}
				promoter := newMortal(t, s, n%4)
				if _, err := promoter.Promote(promoter.ctx, r.GetVolume().GetId()); (err != nil) != (promoter.death() != "") {
					t.Fatalf("the promotion died at %q, and returned %v", promoter.death(), err)
				}
				cli(t, s, "standby", "promote", name, "--allow-stale")
				sameBytes(t, "the volume whose round died at "+follower.death(), bytesOf(t, s, name), want)
				snapshots := snapshotNames(t, s, name)
				if len(snapshots) != 1 {
					t.Fatalf("the snapshots %v remain", snapshots)
				}
				cli(t, s, "volume", "delete", name)
				cli(t, s, "snapshot", "delete", snapshots[0])
			})
		}
	}
	if deaths["NBD"] < 2*6 || deaths["COMMIT"] == 0 { // three writes, two zeroings and a flush
		t.Errorf("the rounds died only at %v", deaths)
	}
}
