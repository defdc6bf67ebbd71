package chaos

import (
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/testkit/loopdisk"
)

// fault breaks one server or disk, and undoes the damage to the machine before it returns. What it
// did to the data is left to the cluster.
type fault struct {
	name    string
	seconds int // its usual duration, including the healing
	do      func(*run, *rand.Rand)
}

var faults = []fault{
	{"kill", 57, (*run).killServer},
	{"restarts", 25, (*run).restartServer},
	{"flapping", 102, (*run).flap},
	{"partition", 57, (*run).partition},
	{"no-inbound", 57, (*run).blockInbound},
	{"unreachable-leader", 62, (*run).blockInboundOfLeader},
	{"no-outbound", 57, (*run).blockOutbound},
	{"replica-port", 57, (*run).blockReplicaPort},
	{"cut-path", 57, (*run).cutPath},
	{"slow-link", 57, (*run).slowLink},
	{"trickle", 50, (*run).trickle},
	{"mtu", 40, (*run).dropLargeFrames},
	{"hung-disk", 62, (*run).hangDisk},
	{"slow-disk", 72, (*run).slowDisk},
	{"busy-disk", 62, (*run).occupyDisks},
	{"failing-range", 70, (*run).failRange},
	{"refusing-disk", 70, (*run).refuseFiles},
	{"full-data", 57, (*run).fillData},
	{"hung-data", 57, (*run).hangData},
	{"reverted-disk", 60, (*run).revertDisk},
	{"reverted-server", 60, (*run).revertServer},
	{"corruption", 20, (*run).corrupt},
}

var (
	// crashes are the faults whose pause is a failover, if they hit a primary.
	crashes = []string{"restarts", "kill"}
	// silences are those whose pause includes the timeout for a silent replica.
	silences = []string{"replica-port", "partition", "no-inbound", "hung-disk"}

	pauseKinds = [][]string{crashes, silences}
)

// schedule returns the named faults, or all, in the seed's order. With a length, it returns as many
// as fit, and at least one. Without names, it adds the first fault of each of pauseKinds that is
// missing, so that even a short run measures both pauses.
func schedule(seed uint64, names string, length time.Duration) (plan []fault, err error) {
	var chosen []fault
	var all []string
	for _, f := range faults {
		all = append(all, f.name)
	}
	var required [][]string
	if names == "" {
		required = pauseKinds
		names = strings.Join(all, ",")
	}
	for name := range strings.SplitSeq(names, ",") {
		i := slices.Index(all, name)
		if i < 0 {
			return nil, fmt.Errorf("there is no fault %q; the faults are %s", name, strings.Join(all, ", "))
		}
		chosen = append(chosen, faults[i])
	}
	random := rand.New(rand.NewPCG(seed, 0))
	for left := length; ; {
		before := len(plan)
		for _, i := range random.Perm(len(chosen)) {
			if cost := time.Duration(chosen[i].seconds) * time.Second; length == 0 || len(plan) == 0 || cost <= left {
				plan, left = append(plan, chosen[i]), left-cost
			}
		}
		if length == 0 || len(plan)-before < len(chosen) {
			break
		}
	}
	for _, kind := range required {
		if !slices.ContainsFunc(plan, func(f fault) bool { return slices.Contains(kind, f.name) }) {
			plan = append(plan, faults[slices.Index(all, kind[0])])
		}
	}
	return plan, nil
}

// inject runs a fault, and waits until the cluster has healed. It returns the fault's pause.
func (r *run) inject(f fault, random *rand.Rand) time.Duration {
	r.Pass(time.Duration(2000+random.IntN(3000)) * time.Millisecond) // operations get under way
	r.Report("%s", f.name)
	r.takePause()
	f.do(r, random)
	ended := time.Now()
	r.Pass(2 * time.Second) // operations also begin while the cluster heals
	r.pauseOperations()
	r.awaitAllIsWell()
	healed := time.Since(ended)
	r.quiet.verify()
	r.quiet.verifyReplicas()
	r.victim.Store(nil)
	r.pinned.Store(false)
	r.calm.Store(false)
	pause := r.takePause()
	r.Report("  all is well after %.0fs; the slowest request took %v", healed.Seconds(), pause)
	return pause
}

// takePause returns the time of the slowest request since its last call.
func (r *run) takePause() (pause time.Duration) {
	r.mu.Lock()
	defer r.mu.Unlock()
	pause, r.longestPause = r.longestPause, 0
	return pause.Round(10 * time.Millisecond)
}

// chooseDisk returns a disk with a replica of v. Half of the time, it is the primary's.
func (r *run) chooseDisk(v *volume, random *rand.Rand) *disk {
	state := r.show(v.name)
	member, primary := pick(random, state.Members), random.IntN(2) == 0
	for _, m := range state.Members {
		if primary && m.Node == state.Primary.Node {
			member = m
		}
	}
	d := r.disk(member.DiskID)
	r.victim.Store(d.node)
	r.Report("  of %v (%s); the primary of %s is %s", d, d.id, v.name, state.Primary.Node)
	return d
}

// chooseServer returns the Raft leader, or a server with a replica that is being written.
func (r *run) chooseServer(random *rand.Rand) *node {
	state, leader := r.show(r.steady.name), query[statusView](r, "status").Leader
	n := r.node(pick(random, []string{leader, state.Primary.Node, pick(random, state.Members).Node}))
	if r.failover {
		n = r.node(state.Primary.Node)
	}
	if n == nil { // an election or a failover is in progress
		n = pick(random, r.nodes)
	}
	r.victim.Store(n)
	r.Report("  of %s; the leader is %s, and the primary of %s is %s", n.Node, leader, r.steady.name, state.Primary.Node)
	return n
}

// repeatedly runs cycle again and again until hold returns.
func (r *run) repeatedly(cycle, hold func()) {
	for done := r.Start(hold); ; {
		cycle()
		select {
		case <-done:
			r.Join(done)
			return
		default:
		}
	}
}

func (r *run) killServer(random *rand.Rand) {
	n := r.chooseServer(random)
	n.kill()
	r.expectCause(n.object(), "NodeDown")
	r.startServer(n)
}

// restartServer kills a server again while it resyncs.
func (r *run) restartServer(random *rand.Rand) {
	n := r.chooseServer(random)
	for range 3 {
		n.kill()
		r.startServer(n)
		r.Pass(time.Duration(random.IntN(2000)) * time.Millisecond)
	}
}

func (r *run) flap(random *rand.Rand) {
	n := r.chooseServer(random)
	r.repeatedly(func() {
		r.Must(n.Signal(syscall.SIGSTOP))
		r.Pass(3500 * time.Millisecond)
		r.Must(n.Signal(syscall.SIGCONT))
		r.Pass(2500 * time.Millisecond)
	}, func() { r.expectCause(n.object(), "NodeFlapping", "NodeDown") })
}

func (r *run) partition(random *rand.Rand) {
	n := r.chooseServer(random)
	r.Must(n.rack.Cut())
	r.expectCause(n.object(), "NodeDown")
	r.Must(n.rack.Heal())
}

// dropReplies makes a server drop the packets that it sends from some of its ports to a network.
// Connections to those ports hang, and those that the server opens still work.
func (r *run) dropReplies(n *node, to string, from ...int) (undo func()) {
	rules := func(verb string) {
		for _, port := range from {
			out, err := exec.Command("nsenter", "--net", "--target", strconv.Itoa(n.rack.Namespace()), "--",
				"ip", "rule", verb, "to", to, "ipproto", "tcp", "sport", strconv.Itoa(port), "blackhole").CombinedOutput()
			if err != nil {
				r.Failf("ip rule %s: %w: %s", verb, err, out)
			}
		}
	}
	rules("add")
	return func() { rules("del") }
}

var clusterPorts = []int{ports.Metadata, ports.Raft, ports.Replica, ports.NBD}

// blockInbound is a one-way partition: the server reaches the others, but nothing reaches it.
func (r *run) blockInbound(random *rand.Rand) { r.blockInboundOf(r.chooseServer(random)) }

// blockInboundOfLeader leaves Raft working, because the leader opens its connections.
func (r *run) blockInboundOfLeader(*rand.Rand) {
	var leader *node
	r.Await("there is a leader", func() error {
		name := query[statusView](r, "status").Leader
		if leader = r.node(name); leader == nil {
			return fmt.Errorf("the status names %q", name)
		}
		return nil
	})
	r.victim.Store(leader)
	r.Report("  of %s", leader.Node)
	r.blockInboundOf(leader)
}

func (r *run) blockInboundOf(n *node) {
	undo := r.dropReplies(n, "all", clusterPorts...)
	r.expectCause(n.object(), "NodeDown", "ReplicaPortUnreachable", "VoterBehind")
	undo()
}

// blockOutbound is the opposite: servers and clients reach the server, but it reaches no other.
func (r *run) blockOutbound(random *rand.Rand) {
	n := r.chooseServer(random)
	var undos []func()
	for _, other := range r.nodes {
		if other != n {
			undos = append(undos, r.dropReplies(other, n.Host(), clusterPorts...))
		}
	}
	r.expectCause(n.object(), "NodeDown", "ReplicaPathBroken")
	for _, undo := range undos {
		undo()
	}
}

func (r *run) blockReplicaPort(random *rand.Rand) {
	n := r.chooseServer(random)
	undo := r.dropReplies(n, "all", ports.Replica)
	r.expectCause(n.object(), "ReplicaPortUnreachable")
	undo()
}

// slowLink leaves a server 10 Mbit/s, which every copy fills.
func (r *run) slowLink(random *rand.Rand) {
	n := r.chooseServer(random)
	r.Must(n.rack.Limit(10_000_000 / 8))
	r.Pass(faultLasts)
	r.Must(n.rack.Limit(0))
}

// dropLargeFrames gives a server's switch port a smaller MTU than the hosts have, until the status
// names it. The volumes whose primary is there may wait for that long.
func (r *run) dropLargeFrames(random *rand.Rand) {
	n := r.chooseServer(random)
	r.Must(n.rack.SetPortMTU(1500))
	// With too few witnesses, the status names the other end of the path.
	r.awaitCause(anyObject, "NodeDown", "ReplicaPortUnreachable", "ReplicaPathBroken")
	r.Must(n.rack.SetPortMTU(9000))
}

// occupyDisks lets another program keep the queues of a server's disks 250 ms long. A write that
// allocates or follows a snapshot passes through them many times.
func (r *run) occupyDisks(*rand.Rand) {
	const rate = 8 << 20
	n := r.node(pacedNode)
	r.victim.Store(n)
	r.Report("  of %s; the primary of %s is %s", n.Node, r.steady.name, r.show(r.steady.name).Primary.Node)
	for _, d := range n.disks {
		d.SetPace(loopdisk.Pace{Rate: rate})
		stop, err := d.Occupy(rate / 4)
		r.Must(err)
		defer func() {
			d.SetPace(loopdisk.Pace{})
			r.Must(stop())
		}()
	}
	r.Pass(faultLasts)
}

func (r *run) hangDisk(random *rand.Rand) {
	d := r.chooseDisk(r.steady, random)
	r.Must(d.Hang())
	r.expectCause(d.object(), "DiskHung")
	r.Must(d.Resume())
}

// slowDisk lets the device work for a moment every three seconds.
func (r *run) slowDisk(random *rand.Rand) {
	d := r.chooseDisk(r.steady, random)
	r.repeatedly(func() {
		r.Must(d.Hang())
		r.Pass(3 * time.Second)
		r.Must(d.Resume())
	}, func() { r.expectCause(d.object(), "DiskSlow", "DiskHung") })
}

// fillData keeps taking all free space of --data, as a runaway log would.
func (r *run) fillData(random *rand.Rand) {
	n := r.chooseServer(random)
	filler, err := os.Create(filepath.Join(n.data.Point, "filler"))
	r.Must(err)
	defer filler.Close()
	var size int64
	r.repeatedly(func() {
		for step := int64(dataSize); step >= blockSize; step /= 2 {
			for unix.Fallocate(int(filler.Fd()), 0, size, step) == nil {
				size += step
			}
		}
		r.Pass(time.Second)
	}, func() { r.expectCause(n.object(), "DataDirectory", "VoterBehind") })
	r.Must(os.Remove(filler.Name()))
}

func (r *run) hangData(random *rand.Rand) {
	n := r.chooseServer(random)
	r.Must(n.data.Hang())
	r.expectCause(n.object(), "DataDirectory", "VoterBehind")
	r.Must(n.data.Resume())
}
