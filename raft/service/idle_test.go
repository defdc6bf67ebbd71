package service

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"runtime"
	"syscall"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/fault"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/internal/leader"
	"github.com/gabion-storage/gabion/raft/internal/liveness"
	"github.com/gabion-storage/gabion/raft/internal/statetest"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// model is the leader of a large fleet, on a fake clock. It is the only Raft member, and its loops
// do not run by themselves.
type model struct {
	*Service
	fleet *statetest.Fleet
	clock *clock
	term  uint64
	beats [][]byte // an idle heartbeat of each node
	parts []*modelPart
}

// modelPart is some periodic work of the leader.
type modelPart struct {
	name   string
	period time.Duration
	// rest is the multiple of a round's cost for which a loop that limits itself pauses. The model
	// applies it to CPU time, so that the load of the machine does not lower the figures.
	rest  int
	round func()

	next time.Time
	cpu  time.Duration
}

func newModel(b *testing.B, nodes, volumes int) *model {
	m := &model{clock: &clock{now: time.Unix(1e9, 0)}}
	m.fleet = statetest.NewFleet(b, nodes, volumes, m.clock.Now())
	machine, log := NewMachine(), slog.New(slog.DiscardHandler)
	node := testkit.Must(consensus.Open(consensus.Config{
		Dir: b.TempDir(), Node: "n0", Cluster: clusterID, Bootstrap: true, Listen: "127.0.0.1:0", Machine: machine, Log: log,
	}))
	b.Cleanup(func() { node.Close() })
	m.Service = assemble(withStubs(Config{
		Consensus: node, Machine: machine, Log: log, Clock: m.clock.Now,
		RebuildAfter: 10 * time.Minute, ScrubInterval: DefaultScrubInterval, CorruptionLimit: DefaultCorruptionLimit,
	}))
	b.Cleanup(func() { m.Stop(context.Background()) })
	for state, changed := node.Leadership(); !state.Leads; state, changed = node.Leadership() {
		<-changed
	}
	m.term, _ = m.leader.BeginTerm()
	machine.state.Restore(m.fleet.View())
	for _, report := range m.fleet.Reports {
		testkit.Must(m.ReportDisks(b.Context(), report))
		report.UsageBase = report.UsageVersion
		for _, c := range report.Contents {
			c.Used, c.Details = nil, nil
		}
		m.beats = append(m.beats, testkit.Must(proto.Marshal(report)))
	}
	m.addParts(b.Context())
	return m
}

func (m *model) addParts(ctx context.Context) {
	l := m.leader
	outages, servers := &liveness.OutageRecorder{Nodes: l.Nodes}, &raftServers{m.env}
	m.parts = []*modelPart{
		{name: "heartbeats", period: 2 * time.Second, round: func() {
			for _, raw := range m.beats {
				in := new(metapb.ReportDisksRequest)
				testkit.Must(in, proto.Unmarshal(raw, in))
				testkit.Must(m.ReportDisks(ctx, in))
			}
		}},
		{name: "balancer", period: leader.BalanceEvery, rest: 20, round: func() { l.Balancer.Round(ctx, m.term) }},
		{name: "mover", period: time.Second, rest: 19, round: func() { testkit.Must(l.PlanRound()) }},
		{name: "growth", period: leader.MaintainEvery, rest: 19, round: func() { l.Growth.Round(ctx, m.term) }},
		{name: "rebuilder", period: leader.MaintainEvery, round: func() { l.Rebuilder.Round(ctx, m.term) }},
		{name: "clones", period: leader.MaintainEvery, round: func() { l.Clones.Round(ctx, m.term) }},
		{name: "progress", period: leader.MaintainEvery, round: m.observer.measureProgress},
		{name: "integrity", period: time.Second, round: func() { l.IntegrityRound(ctx, m.term) }},
		{name: "outages", period: liveness.OutagesEvery, round: func() { outages.Changes(l.View(), m.term) }},
		{name: "pilot", period: 2 * time.Second, round: func() { servers.Servers() }},
		{name: "silence", period: time.Second, round: func() { l.Nodes.AllSilent(m.term) }},
		{name: "metrics", period: 15 * time.Second, round: func() { m.Census() }},
	}
}

func processCPU() time.Duration {
	var usage syscall.Rusage
	testkit.Must(0, syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}

// second runs the rounds of one simulated second.
func (m *model) second() {
	for range time.Second / liveness.OutagesEvery {
		m.clock.pass(liveness.OutagesEvery)
		for _, p := range m.parts {
			if now := m.clock.Now(); !now.Before(p.next) {
				before := processCPU()
				p.round()
				cost := processCPU() - before
				p.cpu, p.next = p.cpu+cost, now.Add(max(p.period, time.Duration(p.rest)*cost))
			}
		}
	}
}

// measure reports the CPU time for each simulated second, in which each is called once.
func (m *model) measure(b *testing.B, each func()) {
	runtime.GC()
	for _, p := range m.parts {
		p.cpu = 0
	}
	before := processCPU()
	for b.Loop() {
		each()
		m.second()
	}
	report := func(name string, cpu time.Duration) { b.ReportMetric(1000*cpu.Seconds()/float64(b.N), name+"-ms/s") }
	report("total", processCPU()-before)
	for _, p := range m.parts {
		report(p.name, p.cpu)
	}
	b.ReportMetric(0, "ns/op")
}

// BenchmarkLeader models the leader of 1,000 servers with 100,000 volumes, without Raft traffic. An
// iteration is a simulated second; -benchtime 300x includes the passes that end a lull.
func BenchmarkLeader(b *testing.B) {
	m := newModel(b, 1000, 100_000)
	for range 45 { // a new leader waits before it balances
		m.second()
	}
	b.Run("idle", func(b *testing.B) { m.measure(b, func() {}) })
	b.Run("commit-every-second", func(b *testing.B) {
		m.measure(b, func() {
			c := &metapb.Consumer{Name: fmt.Sprint("c", m.fleet.View().Index()), Rack: "r0"}
			m.fleet.Commit(&metapb.Command{Kind: &metapb.Command_PutConsumer{PutConsumer: &metapb.PutConsumer{Consumer: c}}})
			m.store.machine.state.Restore(m.fleet.View())
		})
	})
	// The cost of a heartbeat with its transport, at both ends together. 500 arrive in a second.
	b.Run("heartbeat-over-grpc", func(b *testing.B) {
		l := testkit.Must(net.Listen("tcp", "127.0.0.1:0"))
		served := make(chan error, 1)
		go func() { served <- m.Serve(l) }()
		defer func() { l.Close(); <-served }()
		c := testkit.Must(client.Dial([]string{l.Addr().String()}))
		defer c.Close()
		before := processCPU()
		for i := 0; b.Loop(); i++ {
			testkit.Must(c.ReportDisks(b.Context(), m.fleet.Reports[i%len(m.fleet.Reports)]))
		}
		b.ReportMetric(float64((processCPU()-before).Microseconds())/float64(b.N), "cpu-µs/op")
	})
}

func TestHeartbeatNeedsNoLinearizableRead(t *testing.T) {
	t.Parallel()
	w, d := clusterOf(t, 1)
	testkit.Check(t, w.faults.Arm(fault.Rule{Point: "metadata.read", Error: "io"}))
	_, err := w.ReportDisks(t.Context(), &metapb.ReportDisksRequest{Node: "n1", Disks: d})
	testkit.Check(t, err)
}
