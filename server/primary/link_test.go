package primary

import (
	"context"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/test/bufconn"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/server/iosched"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/replica/link"
	"github.com/gabion-storage/gabion/server/replica/replicaio"
)

// linkDisks reaches remote replicas over links that a test can break.
type linkDisks struct {
	*memDisks
	dialer link.Dialer
	dial   func(context.Context) (net.Conn, error)

	mu    sync.Mutex
	conns map[block.DiskID]net.Conn
}

// servedReplica is a remote replica as its own server uses it.
type servedReplica struct {
	*farReplica
	queue *iosched.Queue
}

func (m *servedReplica) Start(r iosched.Request, in *iosched.Batch) { m.queue.Start(r, in) }

func (m *servedReplica) Execute(t block.Transfer) (bool, error) {
	switch {
	case t.Wait == block.WaitForMemory:
		return false, nil
	case t.Wait == block.WaitForAll && t.IO.Op != block.OpRead:
		return true, m.Write(t.IO)
	case t.Wait == block.WaitForAll:
		return true, m.Read(t.IO.Generation, t.IO.Data, t.IO.Offset)
	}
	return m.memReplica.Execute(t)
}

var linkCluster = block.ClusterID{UUID: id(0x77)}

// overLinks puts links between a rig and its remote replicas.
func overLinks(t testing.TB, r *rig) *linkDisks {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	testkit.Check(t, err)
	return linkBy(t, r, ln, func(ctx context.Context) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "tcp", ln.Addr().String())
	})
}

// overPipes is overLinks for tests that use a fake clock.
func overPipes(t testing.TB, r *rig) *linkDisks {
	ln := bufconn.Listen(1 << 16)
	return linkBy(t, r, ln, ln.DialContext)
}

func linkBy(t testing.TB, r *rig, ln net.Listener, dial func(context.Context) (net.Conn, error)) *linkDisks {
	srv := link.New(link.Config{Cluster: linkCluster, Log: slog.New(slog.DiscardHandler), Open: func(ctx context.Context, h link.Hello) (replicaio.Local, error) {
		m, err := r.disks.Replica(ctx, core.VolumeInfo{}, h.Disk)
		if err != nil {
			return nil, err
		}
		served := &servedReplica{farReplica: m.(*farReplica)}
		served.queue = iosched.New(nil).Queue(served)
		return served, nil
	}})
	served := make(chan error, 1)
	go func() { served <- srv.Serve(context.Background(), ln) }()
	t.Cleanup(func() {
		if err := srv.Shutdown(context.Background()); err != nil {
			t.Error(err)
		}
		<-served
	})
	d := &linkDisks{memDisks: r.disks, dial: dial, conns: map[block.DiskID]net.Conn{}}
	r.m.cfg.Replicas = d
	return d
}

func (d *linkDisks) Replica(ctx context.Context, v core.VolumeInfo, disk block.DiskID) (replicaio.Replica, error) {
	m, err := d.memDisks.Replica(ctx, v, disk)
	if _, far := m.(*farReplica); err != nil || !far {
		return m, err
	}
	conn, err := d.dial(ctx)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", block.ErrUnavailable, err)
	}
	c, err := d.dialer.Connect(ctx, conn, link.Hello{Cluster: linkCluster, Disk: disk, Volume: v.ID, Name: v.Name, Size: v.Size})
	if err != nil {
		return nil, err
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	d.conns[disk] = conn
	return c, nil
}

// cut breaks the latest link to a disk.
func (d *linkDisks) cut(disk block.DiskID) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if c := d.conns[disk]; c != nil {
		_ = c.Close()
	}
}

func TestMembersComeAndGoOverLinks(t *testing.T) {
	seeds(t, 2, func(t *testing.T, rnd *rand.Rand) {
		r := newReplicasRig(t)
		d := overLinks(t, r)
		r.comeAndGo(t, rnd, d.cut)
	})
}

// TestCloseOverLinks closes a volume at random moments while links break and replicas resync.
func TestCloseOverLinks(t *testing.T) {
	rounds := 0
	seeds(t, 10, func(t *testing.T, rnd *rand.Rand) {
		rounds++
		r := newReplicasRig(t)
		d := overLinks(t, r)
		c := r.open("/1/1")
		var writer sync.WaitGroup
		writer.Go(func() {
			for k := int64(0); ; k++ {
				q := &block.Request{Op: block.OpWrite, Offset: k % 4000 * 4096, Length: 4096, Data: make([]byte, 4096)}
				if k%7 == 0 {
					q = &block.Request{Op: block.OpFlush}
				}
				if c.do(q) != nil {
					return
				}
			}
		})
		pause := func(most int) { <-time.After(time.Duration(rnd.IntN(most)) * time.Millisecond) }
		pause(20)
		m := r.disks.replicas[1+rnd.IntN(2)]
		m.set(func() { m.available = false })
		d.cut(m.disk)
		pause(10)
		m.set(func() { m.available = true })
		pause(700)
		ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
		defer cancel()
		if err := r.m.Close(ctx); err != nil {
			t.Errorf("%v\n%s", err, r.dump())
		}
		writer.Wait()
	})
}
