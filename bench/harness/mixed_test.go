package main

import (
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/bench/internal/delayenv"
	"github.com/gabion-storage/gabion/bench/internal/peer"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/test/cluster"
)

func TestMixedTreatsEveryBuildAlike(t *testing.T) {
	file, _ := describeVolume(t, "other")
	for _, tls := range []bool{false, true} {
		c := testkit.Must(parseFlags([]string{"-cases", mixedCase, "-describe", file, "-before", "old", fmt.Sprint("-tls=", tls)}, io.Discard))
		peers := testkit.Must(newContenders(c, c.setups()[0]))
		if len(c.setups()) != 1 || len(peers) != 3 || peers[2].name != "other" {
			t.Fatalf("got %v in %v, want gabion, before and other in one setup", defaultPeers(c, c.setups()[0]), c.setups())
		}
		for _, p := range peers[:2] {
			g := p.Peer.(*peer.Gabion)
			if g.TLS != tls || !g.Checksums || !slices.Equal(g.ServerFlags, []string{"--checksum-cache", "262144"}) {
				t.Errorf("got %+v, want TLS %v, checksums and the smallest cache", g, tls)
			}
		}
	}
}

func TestMixedSpreadsDepths(t *testing.T) {
	testkit.Need(t, "fio")
	r := newRunner(t, "-cases", mixedCase, "-tls", "-size", "0", "-copies", "2", "-binary", testkit.Must(cluster.Binary(t.TempDir())))
	c, b := testkit.Must(newContenders(r.config, r.result.Setup))[0], testkit.Must(selectCases(r.config, r.result.Setup))[0]
	b.volumes, b.size = 5, mib
	r.start(t.Context(), c)
	testkit.Check(t, r.failures)
	defer r.stop(t.Context(), c)
	s, err := r.prepare(t.Context(), b, c)
	testkit.Check(t, err)
	testkit.Check(t, s.check(t.Context()))
	servers := c.Peer.(*peer.Gabion).Servers
	for i, depth := range []string{"1", "2", "3", "4", "1"} {
		j := parseJob(strings.Split(s.script(r.jobs[readsAndCommits]), "[job]")[i+1])
		if uri := fmt.Sprintf("nbds://127.0.0.1:%d/", servers[0].Ports.NBD); j.value("iodepth") != depth || !strings.HasPrefix(j.value("uri"), uri) {
			t.Errorf("volume %d: got %v, want depth %s at %s", i, j, depth, uri)
		}
	}
}

func TestOneFlushFollowsEachCompletedWrite(t *testing.T) {
	testkit.Need(t, "fio", "nbdkit")
	j, remove, err := testkit.Must(loadJobs(jobsDir))[readsAndCommits].lasting(0).with("iodepth=4").withLog(mib)
	defer remove()
	testkit.Check(t, err)
	log := filepath.Join(t.TempDir(), "log")
	server := exec.CommandContext(t.Context(), "nbdkit", "-U", "-", "--filter=log", "--filter=delay", "memory", "1M", "wdelay=5ms",
		"logfile="+log, "--run", `echo "$SCRIPT" | URI="$uri" fio -`)
	server.Env = append(os.Environ(), "SCRIPT="+load{targets: []peer.Target{peer.NBD("${URI}")}, size: mib}.script(j))
	if out, err := server.CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	requests := string(testkit.Must(os.ReadFile(log)))
	// nbdkit marks a completion with dots.
	var written, flushes int
	for _, event := range regexp.MustCompile(`\.\.\.Write| Flush`).FindAllString(requests, -1) {
		if event != " Flush" {
			written++
		} else if flushes++; flushes > written {
			t.Fatalf("flush %d overtook its write:\n%s", flushes, requests)
		}
	}
	// fio may end before the last flush.
	if reads := strings.Count(requests, " Read "); written < 10 || flushes < written-1 || reads != 2*written {
		t.Errorf("got %d writes, %d reads and %d flushes, want a ratio of 1:2:1", written, reads, flushes)
	}
}

func TestCommitsReachAVolumeThatIsAFile(t *testing.T) {
	testkit.Need(t, "fio")
	j := testkit.Must(loadJobs(jobsDir))[readsAndCommits].lasting(0)
	t.Chdir(t.TempDir())
	zeros := make([]byte, mib)
	testkit.Check(t, os.WriteFile("device", zeros, 0o600))
	_, err := load{targets: []peer.Target{{Options: []string{"ioengine=psync", "filename=device"}}}, size: mib}.run(t.Context(), j)
	if err != nil || slices.Equal(testkit.Must(os.ReadFile("device")), zeros) {
		t.Errorf("the file was not written: %v", err)
	}
}

func TestMixedIsJudgedOnlyOnEqualTerms(t *testing.T) {
	const verdict, unequal = "IOPS ÷ vitastor 2.00 ≥ 1.5 met", "needs a rival with checksums on and TLS off"
	for _, c := range []struct {
		delay     string
		tls       bool
		checksums peer.Feature // of the rival
		want      string
	}{
		{mixedDelay, false, peer.On, verdict},
		{"", false, peer.On, "ran with no network delay"},
		{mixedDelay, true, peer.On, "IOPS ÷ vitastor 2.00 ≥ 1.2 met"},
		{mixedDelay, true, peer.Off, "vitastor runs without TLS and checksums"},
		{mixedDelay, false, peer.Off, unequal},
		{mixedDelay, false, "", unequal},
	} {
		t.Setenv(delayenv.RoundTrip, c.delay)
		r := &Result{
			Setup: config{cases: mixedCase, tls: c.tls}.setups()[0],
			Peers: []PeerInfo{{Name: "gabion"}, {Name: "vitastor", Rival: true, Info: peer.Info{TLS: peer.Off, Checksums: c.checksums}}},
			Rows:  []*Row{{Case: mixedCase, Peers: map[string]*Samples{"gabion": withIOPS(200), "vitastor": withIOPS(100)}}},
		}
		var out strings.Builder
		r.printSummary(&out)
		if !strings.Contains(out.String(), c.want) || strings.Contains(out.String(), verdict) != (c.want == verdict) {
			t.Errorf("%+v:\n%s", c, &out)
		}
	}
}

func TestDescriptionStatesTLSAndChecksums(t *testing.T) {
	file, _ := describeVolume(t, "other")
	rest := testkit.Must(os.ReadFile(file))[1:]
	for fields, want := range map[string][2]peer.Feature{"{": {}, `{"tls": false, "checksums": true,`: {peer.Off, peer.On}} {
		testkit.Check(t, os.WriteFile(file, append([]byte(fields), rest...), 0o600))
		info := testkit.Must(testkit.Must(peer.LoadDescribed(file)).Start(t.Context(), peer.Setup{}))
		if got := [2]peer.Feature{info.TLS, info.Checksums}; got != want {
			t.Errorf("%s: got %v, want %v", fields, got, want)
		}
	}
}
