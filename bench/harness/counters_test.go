package main

import (
	"os"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/bench/internal/peer"
	"github.com/gabion-storage/gabion/internal/testkit"
)

func TestCountsArePerRequest(t *testing.T) {
	const ms = time.Millisecond
	before := counters{cpu: ms, sampledCPU: 4 * ms, sampledUser: 4 * ms, segments: 50, switches: map[string]int64{"stays": 10, "exits": 900}}
	after := counters{cpu: 21 * ms, sampledCPU: 20 * ms, sampledUser: 8 * ms, segments: 650, switches: map[string]int64{"stays": 110, "starts": 50}}
	got := Sample{Requests: 100}
	got.charge(before, after)
	if want := (Sample{Requests: 100, CPUMicros: 200, UserMicros: 50, SystemMicros: 150, Switches: 1.5, Segments: 6}); got != want {
		t.Errorf("got %+v, want %+v", got, want)
	}
}

func TestCountersAreParsed(t *testing.T) {
	if n, err := parseSwitches("Name:\tx\nvoluntary_ctxt_switches:\t30\nnonvoluntary_ctxt_switches:\t4\n"); n != 34 || err != nil {
		t.Errorf("got %d switches, want 34: %v", n, err)
	}
	if n, err := parseSegments("Ip: A B\nIp: 1 2\nTcp: InSegs OutSegs RetransSegs\nTcp: 3 4 5\n"); n != 4 || err != nil {
		t.Errorf("got %d segments, want 4: %v", n, err)
	}
	_, noSwitches := parseSwitches("Name:\tx\n")
	_, noSegments := parseSegments("Tcp: InSegs OutSegs\nTcp: 3\n")
	if noSwitches == nil || noSegments == nil {
		t.Errorf("got %v and %v, want errors for the missing counters", noSwitches, noSegments)
	}
}

func TestCountersCoverAllThreads(t *testing.T) {
	c, err := load{targets: []peer.Target{{PIDs: []int{os.Getpid()}}}}.readCounters(os.Getpid())
	testkit.Check(t, err)
	if len(c.switches) < 2 || c.sampledUser > c.sampledCPU {
		t.Errorf("got %+v, want several threads, and no more user time than CPU time", c)
	}
}

func TestCountsArePrintedIfSaved(t *testing.T) {
	const counts = `,"server_user_us_per_request":1,"server_system_us_per_request":2,"server_context_switches_per_request":3,"tcp_segments_per_request":4`
	for fields, want := range map[string]string{
		"":     "IOPS notes a 100",
		counts: "IOPS user µs/req system µs/req switches/req segments/req notes a 100 1.00 2.00 3.00 4.00",
	} {
		var report Report
		testkit.Check(t, report.merge([]byte(`{"results":[{"peers":[{"name":"a"}],"rows":[{"peers":{"a":{"rounds":[{"iops":100`+fields+`}]}}}]}]}`)))
		var out strings.Builder
		report.Results[0].printFigures(&out, report.Results[0].Rows)
		if got := strings.Join(strings.Fields(out.String()), " "); !strings.HasSuffix(got, want) {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
