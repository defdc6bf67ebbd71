package main

import (
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
)

func TestCasesJobFilesAndManualAgree(t *testing.T) {
	jobs, err := loadJobs(jobsDir)
	testkit.Check(t, err)
	manual, _ := os.ReadFile("../README.md")
	names := caseNames()
	files, _ := filepath.Glob(filepath.Join(jobsDir, "*.fio"))
	for _, file := range files {
		name := strings.TrimSuffix(filepath.Base(file), ".fio")
		if text, _ := os.ReadFile(file); jobs[name] == nil || !strings.Contains(string(text), "["+name+"]") {
			t.Errorf("%s belongs to no case, or has no section of its own name", file)
		}
		names = append(names, name)
	}
	for _, name := range names {
		if !strings.Contains(string(manual), "`"+name+"`") {
			t.Errorf("README.md lacks %s", name)
		}
	}
}

func TestTargetsNameCasesAndJobs(t *testing.T) {
	for _, target := range slices.Concat(replicatedTargets, slowFlushTargets, mixedTargets, cachedTargets, tlsTargets) {
		if !slices.ContainsFunc(cases, func(b benchCase) bool {
			return (target.benchCase == "" || target.benchCase == b.name) && (target.job == "" || slices.Contains(b.jobs, target.job))
		}) {
			t.Errorf("no case %q has the job %q", target.benchCase, target.job)
		}
	}
}

func TestFlagsSelectCases(t *testing.T) {
	for args, want := range map[string]string{
		"-cases snapshot,flush":                       "flush 1×512 MiB 2s, snapshot 1×2048 MiB 1m0s",
		"-cases new,many -size 67108864 -length 1s":   "new 1×102400 MiB 1s, new 1×512000 MiB 1s, many 32×2 MiB 1s",
		"-cases new,flush -jobs randwrite-4k-depth32": "new 1×512000 MiB 5s",
		"-tls":                      "hot 1×512 MiB 2s, flush 1×512 MiB 2s",
		"-copies 1 -jobs read-128k": "hot 1×512 MiB 2s",
		"-copies 3 -jobs read-128k": "hot 1×512 MiB 2s",
	} {
		c, err := parseFlags(strings.Fields(args), io.Discard)
		testkit.Check(t, err)
		selected, _ := selectCases(c, c.setups()[0])
		var got []string
		for _, b := range selected {
			got = append(got, fmt.Sprintf("%s %d×%d MiB %v", b.name, b.volumes, b.size/mib, b.length))
		}
		if strings.Join(got, ", ") != want {
			t.Errorf("%s: got %q, want %s", args, got, want)
		}
	}
}

func TestDefaultSetups(t *testing.T) {
	s := config{}.setups()
	want := []Setup{{Replicas: 3, IOMode: "direct", Disks: s[0].Disks, Checksums: true}, {Replicas: 1, IOMode: "buffered", Disks: s[0].Disks}}
	if !slices.Equal(s, want) {
		t.Errorf("got %v, want %v", s, want)
	}
}

func TestOldBuildsRunOnlyOnRequest(t *testing.T) {
	for _, c := range []config{{}, {cases: mixedCase}, {tls: true}} {
		if peers := append(defaultPeers(c, c.setups()[0]), c.agedPeers()...); slices.Contains(peers, "release") {
			t.Errorf("the default peers of %+v are %v", c, peers)
		}
	}
}

func TestBadFlagsAreRefused(t *testing.T) {
	for args, want := range map[string]string{
		"-cases cold":                     `no case "cold"`,
		"-cases flush -jobs read-128k":    `has the job "read-128k"`,
		"-peers gabion,other":             `no peer "other"`,
		"-peers gabion,gabion":            "twice",
		"-peers before":                   "-before FILE",
		"-tls -peers gabion,nbdkit":       "does not support -tls",
		"-checksums uncached":             "needs a -size",
		"-cases aged,hot":                 "aged alone",
		"-cases aged -writes dense":       "uniform or clustered",
		"-cases aged -peers floor":        "gabion, before and release",
		"-cases mixed,hot":                "without other cases",
		"-cases mixed -size 67108864":     "exceed the checksum cache",
		"-flush-time -1ms":                "between 0 and 1s",
		"-flush-time 4ms -dir .":          "need disks in memory",
		"-flush-time 4ms -no-write-cache": "contradicts",
		"-quick":                          "need -cases aged",
		"-rounds 0":                       "at least 1",
		"-io-mode fast":                   "-io-mode must be",
		"-plot charts":                    "needs saved files",
		"-rebuild -limits":                "cannot be combined",
	} {
		if _, err := parseFlags(strings.Fields(args), io.Discard); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want %q", args, err, want)
		}
	}
}

func TestEveryPeerTakesEveryPosition(t *testing.T) {
	var orders []string
	for round := range 4 {
		orders = append(orders, string(inTurn([]byte("abc"), round)))
	}
	if want := []string{"abc", "bca", "cab", "abc"}; !slices.Equal(orders, want) {
		t.Errorf("got %q, want %q", orders, want)
	}
}
