package cluster_test

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/internal/rig"
)

// Known bug patterns for three-replica volumes. The steps share one cluster, and each starts from
// the state that the previous one left.
func TestCasesOfThreeCopies(t *testing.T) {
	t.Parallel() // it waits now and then
	r := startWithVolume(t, "72MiB", rig.Spec{Flags: []string{"--fault-injection"}})
	inOrder(t, []step{
		{"B013: a trim gives space back everywhere", r.trimGivesSpaceBack},
		{"B014: trims across the end and off the grid", r.offTheGrid},
		{"B117: a failed disk", r.failedDisk},
		{"B117: another directory where the disk was", r.emptyDisk},
		{"B117: a file unlinked while open", r.unlinkedFile},
		{"all have a vote", r.survivesAny},
		{"B109: a member that left politely", r.leavePolitely},
		{"B115: one server is down, then two", r.oneDownThenTwo},
		{"B028: neighbouring sectors", r.neighbours},
		{"B107: trims while a copy catches up", r.trimWhileCatchingUp},
	})
}

// image is the file of a server's replica.
func (r *racks) image(s *cluster.Server) string {
	return filepath.Join(s.Disks[0], "volumes", r.uris.VolumeID(), "head.img")
}

func (r *racks) trimGivesSpaceBack(t *testing.T) {
	conn := connect(t, r.Servers[0], r.uris)
	ones, p := bytes.Repeat([]byte{1}, mib), make([]byte, mib)
	for i := range int64(66) {
		testkit.Check(t, conn.write(i*mib, ones))
	}
	testkit.Check(t, conn.flush())
	var before []int64
	for _, s := range r.Servers {
		before = append(before, used(t, r.image(s)))
	}
	testkit.Check(t, conn.trim(mib, 64*mib))
	for i, s := range r.Servers {
		if back := before[i] - used(t, r.image(s)); back < 60*mib {
			t.Errorf("%s has %d bytes back of 64 MiB", s.Node, back)
		}
	}
	for off, want := range map[int64][]byte{0: ones, mib: make([]byte, mib), 64 * mib: make([]byte, mib), 65 * mib: ones} {
		if err := conn.read(off, p); err != nil || !bytes.Equal(p, want) {
			t.Errorf("the MiB at %d begins with %d, %v", off, p[0], err)
		}
	}
	r.identical(t)
}

func (r *racks) offTheGrid(t *testing.T) {
	conn := connect(t, r.Servers[0], r.uris)
	const window = 64 << 10
	size := int64(conn.size)
	for _, base := range []int64{0, size - window} {
		for _, command := range []uint16{cmdTrim, cmdZeroes} {
			model, p := make([]byte, window), make([]byte, window)
			for i := range model {
				model[i] = byte(1 + i/512%200)
			}
			testkit.Check(t, conn.write(base, model))
			for _, flags := range []uint16{0, flagFUA} {
				off := int64(512 + 20<<10*int(flags))
				testkit.Check(t, conn.do(command, flags, base+off, 9728, nil, nil))
				clear(model[off : off+9728])
			}
			for off, length := range map[int64]int{size - 4096: 8192, size: 512} {
				var refused errno
				if err := conn.do(command, 0, off, length, nil, nil); !errors.As(err, &refused) || refused != eNoSpace && refused != eInvalid {
					t.Errorf("command %d of %d bytes at the end less %d: %v", command, length, size-off, err)
				}
			}
			if err := conn.read(base, p); err != nil || !bytes.Equal(p, model) {
				t.Errorf("command %d: what is read at %d is not as the model says: %v", command, base, err)
			}
		}
	}
	r.identical(t)
}

// neighbours writes the sectors of one block from eight concurrent writers, while a secondary is
// killed and then the primary.
func (r *racks) neighbours(t *testing.T) {
	r.whole(t)
	cli(t, r.Servers[0], "volume", "move", "v", "--to", r.Servers[0].Node) // while two servers were away another one may have taken it
	c := r.dial(t)
	var writers sync.WaitGroup
	last := make([]byte, 4096)
	for i := range 8 {
		writers.Go(func() {
			mine, p := last[i*512:][:512], make([]byte, 512)
			for round := range scaled(300, 10000) {
				copy(mine, bytes.Repeat([]byte{byte(i), byte(round), byte(round >> 8), 1}, 128))
				if _, err := c.WriteAt(mine, int64(i)*512); err != nil {
					t.Errorf("sector %d: %v", i, err)
					return
				}
				if _, err := c.ReadAt(p, int64(i)*512); err != nil || !bytes.Equal(p, mine) {
					t.Errorf("sector %d in round %d begins with %x, %v", i, round, p[:4], err)
					return
				}
			}
		})
	}
	r.Servers[1].Kill()
	writers.Wait()
	ready(t, r.Servers[1])
	r.Servers[0].Kill()
	ready(t, r.Servers[0])
	p := make([]byte, 4096)
	if err := connect(t, r.Servers[0], r.uris).read(0, p); err != nil || !bytes.Equal(p, last) {
		t.Errorf("after the kill the block is not as it was acknowledged: %v", err)
	}
	r.whole(t)
	r.identical(t)
}

// without runs a function while a secondary is down.
func (r *racks) without(t *testing.T, end func(), meanwhile func()) {
	t.Helper()
	before := r.left()
	end()
	testkit.Eventually(t, time.Minute, "the member is taken out", func() bool { return r.left() > before })
	meanwhile()
}

func (r *racks) trimWhileCatchingUp(t *testing.T) {
	primary, member := r.Servers[0], r.Servers[2]
	c := r.dial(t)
	const blocks, blockSize = 512, 64 << 10
	model := make([]byte, blocks) // what each holds
	fill := func(value byte) {
		for i := range model {
			model[i] = value
			_, err := c.WriteAt(bytes.Repeat([]byte{value}, blockSize), int64(i)*blockSize)
			testkit.Check(t, err)
		}
	}
	fill(1)
	r.without(t, member.Kill, func() { fill(2) })
	arm(t, primary, `{"point":"disk.read","delay":"10ms"}`)
	ready(t, member)
	joining := func() bool { return metric(t, primary, "gabion_volume_members", `state="joining"`) > 0 }
	testkit.Eventually(t, time.Minute, "the member catches up", joining)
	rounds := 0
	for ; joining(); rounds++ {
		trimmed, zeroed := rounds*37%blocks, (rounds*53+7)%blocks
		_, err := c.BlockStatus(int64(trimmed)*blockSize, blockSize)
		testkit.Check(t, errors.Join(err, c.Trim(int64(trimmed)*blockSize, blockSize), c.Zero(int64(zeroed)*blockSize, blockSize, false)))
		model[trimmed], model[zeroed] = 0, 0
	}
	disarm(t, primary)
	t.Logf("%d rounds while it caught up", rounds)
	if rounds < 5 {
		t.Errorf("it caught up too soon to see anything")
	}
	r.whole(t)
	p := make([]byte, blockSize)
	for i, want := range model {
		if _, err := c.ReadAt(p, int64(i)*blockSize); err != nil || !bytes.Equal(p, bytes.Repeat([]byte{want}, blockSize)) {
			t.Fatalf("block %d holds %d, not %d: %v", i, p[0], want, err)
		}
	}
	r.identical(t)
}

func (r *racks) survivesAny(t *testing.T) {
	testkit.Eventually(t, time.Minute, survivesAny, func() bool { return strings.Contains(cli(t, r.Servers[0], "status"), survivesAny) })
}

// leavePolitely stops one secondary gracefully, then all the others, and restarts them in two
// different orders.
func (r *racks) leavePolitely(t *testing.T) {
	primary, other, member := r.Servers[0], r.Servers[1], r.Servers[2]
	for i, starts := range [][][]*cluster.Server{{{member}}, {{member, other}, {primary}}, {{primary, other}, {member}}} {
		content, p := bytes.Repeat([]byte{byte(10 + i)}, 4096), make([]byte, 4096)
		r.without(t, func() { testkit.Check(t, member.Stop()) }, func() {
			conn := connect(t, primary, r.uris)
			for i := range int64(1000) {
				testkit.Check(t, conn.write(i*64<<10, content))
			}
			testkit.Check(t, conn.flush())
		})
		if len(starts) > 1 { // the quorum is lost too
			testkit.Check(t, other.Stop())
			testkit.Check(t, primary.Stop())
		}
		for _, group := range starts {
			for _, s := range group {
				testkit.Check(t, s.Launch())
			}
			for _, s := range group {
				testkit.Check(t, s.WaitReady(t.Context()))
			}
		}
		conn := connect(t, primary, r.uris)
		r.whole(t)
		for i := range int64(1000) {
			if err := conn.read(i*64<<10, p); err != nil || !bytes.Equal(p, content) {
				t.Fatalf("block %d holds %d, %v", i, p[0], err)
			}
		}
		r.identical(t)
	}
}

// failed waits until a server's disk is reported as failed everywhere, and checks that the volume
// is unaffected.
func (r *racks) failed(t *testing.T, s *cluster.Server) {
	t.Helper()
	conn := connect(t, r.Servers[0], r.uris)
	testkit.Eventually(t, 30*time.Second, "the disk counts as failed", func() bool {
		return metric(t, s, "gabion_disk_online") == 0 && strings.Contains(cli(t, r.Servers[0], "disk", "list"), "failed")
	})
	use(t, conn)
	testkit.Eventually(t, 30*time.Second, "the status tells", func() bool {
		status := cli(t, r.Servers[0], "status", "--all")
		return strings.Contains(status, "failed") && strings.Contains(status, "degraded")
	})
}

// again waits until the cluster is healthy again.
func (r *racks) again(t *testing.T) {
	t.Helper()
	r.whole(t)
	r.identical(t)
	testkit.Eventually(t, 30*time.Second, "all is well", func() bool { return strings.Contains(cli(t, r.Servers[0], "status"), "All is well") })
}

func (r *racks) failedDisk(t *testing.T) {
	s := r.Servers[2]
	for _, point := range []string{"disk.open", "disk.read", "disk.write", "disk.sync"} {
		arm(t, s, fmt.Sprintf(`{"point":%q,"error":"io"}`, point))
	}
	use(t, connect(t, r.Servers[0], r.uris))
	r.failed(t, s)
	disarm(t, s)
	r.again(t)
}

func (r *racks) emptyDisk(t *testing.T) {
	s := r.Servers[2]
	disk := s.Disks[0]
	testkit.Check(t, errors.Join(os.Rename(disk, disk+".away"), os.Mkdir(disk, 0o700)))
	r.failed(t, s)
	if n := entries(t, s, "."); n != 0 {
		t.Errorf("%d files in the strange directory", n)
	}
	testkit.Check(t, errors.Join(os.Remove(disk), os.Rename(disk+".away", disk)))
	r.again(t)
}

func (r *racks) unlinkedFile(t *testing.T) {
	before := r.left()
	testkit.Check(t, os.Remove(r.image(r.Servers[2])))
	testkit.Eventually(t, 30*time.Second, "the copy is taken out, though nobody uses it", func() bool { return r.left() > before })
	r.again(t)
}

func (r *racks) oneDownThenTwo(t *testing.T) {
	primary, other, lost := r.Servers[0], r.Servers[1], r.Servers[2]
	cli(t, primary, "detach", "v")
	r.without(t, lost.Kill, func() {})
	u, err := other.Attach(t.Context(), "v", "--node", "elsewhere") // a consumer without a replica
	testkit.Check(t, err)
	r.uris = u
	conn := connect(t, primary, u)
	use(t, conn)
	mentions(t, cli(t, primary, "status", "--all"), "degraded")
	mentions(t, cliRefuses(t, primary, 1, "node", "remove", lost.Node), lost.Node)
	other.Kill()
	page := make([]byte, 4096)
	_, err = conn.send(cmdWrite, 0, 0, len(page), page)
	testkit.Check(t, err)
	_ = conn.SetDeadline(time.Now().Add(3 * time.Second))
	if _, err := conn.receive(nil); !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("a write with one copy of three left: %v", err)
	}
	mentions(t, cliRefuses(t, primary, 1, "attach", "v", "--node", "third", "--timeout", "3s"), "unavailable") // a call waits for an election first
	testkit.Check(t, other.Launch())
	testkit.Check(t, other.WaitReady(t.Context()))
	// The waiting write is still outstanding, so it could land after a write on another connection.
	_ = conn.SetDeadline(time.Now().Add(time.Minute))
	if _, err := conn.receive(nil); errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("the write still waits with two replicas of three: %v", err)
	}
	use(t, connect(t, primary, u))
	ready(t, lost)
	r.again(t)
}
