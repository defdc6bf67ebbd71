package main

import (
	"cmp"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/exec"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/bench/internal/delayenv"
	"github.com/gabion-storage/gabion/bench/internal/peer"
)

type config struct {
	binary, before, release string

	cases, jobs, peers string
	described          []*peer.Described
	rounds, slowRounds int
	length, idle       time.Duration
	size               int64

	age    int // rounds of the case aged
	writes string
	quick  bool

	replicas  int
	mode      string
	dir       string
	diskSize  int64
	flushTime time.Duration
	noCache   bool
	tls       bool
	checksums string

	jobsDir, saveTo, profiles string
	calls                     bool
	progress                  io.Writer

	rebuild, drain, scrub, group bool
	backup, trim, preallocate    bool
	bucketDelay                  time.Duration
	limits, neighbour, database  bool
	durability                   string
	plots                        string
	reports                      []string // the saved files to plot
}

func parseFlags(args []string, diagnostics io.Writer) (config, error) {
	c := config{progress: diagnostics}
	f := flag.NewFlagSet("harness", flag.ContinueOnError)
	f.SetOutput(diagnostics)
	f.StringVar(&c.binary, "binary", "bin/gabion", "the gabion `file` to measure")
	f.StringVar(&c.before, "before", "", "another gabion `file` to compare with, as the peer named before")
	f.StringVar(&c.release, "release", "", "the gabion `file` of the peer named release; default: built from git history")
	f.StringVar(&c.cases, "cases", "", "comma-separated `names` among "+strings.Join(caseNames(), ", ")+", "+agedCase+"; "+mixedCase+" and "+agedCase+" run alone")
	f.StringVar(&c.jobs, "jobs", "", "comma-separated `names` of jobs; default: all jobs of each case")
	f.StringVar(&c.peers, "peers", "", "comma-separated `names`; ratios compare the first with each of the others; default: all that can run")
	f.Func("describe", "add the running system that this JSON `file` describes, and OVERWRITE its volume; see bench/peers.md", func(file string) error {
		p, err := peer.LoadDescribed(file)
		c.described = append(c.described, p)
		return err
	})
	f.IntVar(&c.rounds, "rounds", 3, "rounds per job")
	f.IntVar(&c.slowRounds, "slow-rounds", 1, "rounds of the cases idle and snapshot")
	f.DurationVar(&c.length, "length", 0, "length of one round of one peer; default: 2s, but 5s in the cases new and mixed, 4s in snapshot-start and 1m in snapshot")
	f.DurationVar(&c.idle, "idle", 75*time.Second, "length of the pause in the case idle")
	f.Int64Var(&c.size, "size", 0, "`bytes` of volume in every case but new; default: each case's own")
	f.IntVar(&c.age, "age", 0, "`rounds` of a snapshot and writes that age the volume in the case aged; default: 48, but none with -quick")
	f.StringVar(&c.writes, "writes", "", "`pattern` of the writes in the case aged: uniform or clustered; default: both, but uniform with -quick")
	f.BoolVar(&c.quick, "quick", false, "in the case aged, measure only the writes, at one size")
	f.IntVar(&c.replicas, "copies", 0, "replicas; 1 implies buffered I/O without checksums, more imply direct I/O with checksums; default: 3, then 1")
	f.StringVar(&c.mode, "io-mode", "", "`mode` of the servers' disks: direct, buffered or auto; default: as -copies implies")
	f.StringVar(&c.dir, "dir", "", "keep all disks in this `directory`; default: XFS in memory, which requires root")
	f.Int64Var(&c.diskSize, "disk-size", 0, "let all peers share one XFS per replica, of this many `bytes`, written in advance to memory or to -dir; default: sparse disks")
	f.DurationVar(&c.flushTime, "flush-time", 0, "let each cache flush of a disk in memory take this `time`, such as 4ms; needs FUSE")
	f.BoolVar(&c.noCache, "no-write-cache", false, "let the disks in memory report no volatile cache, like drives with power-loss protection")
	f.BoolVar(&c.tls, "tls", false, "use TCP, and TLS on every connection except those of the peer named plain and of other systems")
	f.StringVar(&c.checksums, "checksums", "", "compare with a volume without checksums; `cache` is cached, or uncached for a volume ten times what the cache covers")
	f.StringVar(&c.jobsDir, "fio", "bench/fio", "`directory` of the job files")
	f.StringVar(&c.saveTo, "save", "", "also write the results to this JSON `file`, after every round")
	f.StringVar(&c.profiles, "profile", "", "keep a CPU profile of each Gabion server and round in this `directory`")
	f.BoolVar(&c.calls, "syscalls", false, "also count system calls per request, in one more, slower round under strace")
	f.BoolVar(&c.rebuild, "rebuild", false, "measure a rebuild instead: its speed when idle and under writes, and its effect on their latency")
	f.BoolVar(&c.drain, "drain", false, "like -rebuild, for a drain, which also verifies the replicas that stay")
	f.BoolVar(&c.group, "group", false, "measure instead the pause of a group snapshot against that of a single snapshot")
	f.BoolVar(&c.scrub, "scrub", false, "measure instead a scrub of scattered blocks against one of adjacent blocks, and a due scrub beside a client against an idle one")
	f.BoolVar(&c.backup, "backup", false, "measure instead a full backup and its restore against restic's")
	f.DurationVar(&c.bucketDelay, "bucket-delay", 0, "with -backup: use a bucket of MinIO, and delay each request by this `time`")
	f.BoolVar(&c.database, "database", false, "measure instead PostgreSQL between backups against PostgreSQL without backups")
	f.BoolVar(&c.trim, "trim", false, "measure instead reads beside the trim of a fragmented range against reads alone")
	f.BoolVar(&c.preallocate, "preallocate", false, "measure instead first writes to a preallocated volume against overwrites of a filled one")
	f.BoolVar(&c.limits, "limits", false, "measure instead how closely volumes follow their rate limits over 30 s")
	f.BoolVar(&c.neighbour, "neighbour", false, "measure instead a volume's write latency beside a noisy neighbour on the disks in -dir")
	f.StringVar(&c.durability, "durability", "write-through", "`policy` of the volumes of -limits and -neighbour: write-through or flush")
	f.StringVar(&c.plots, "plot", "", "measure nothing: print the saved files that follow the flags, and plot them into this `directory`")
	if err := f.Parse(args); err != nil {
		return c, err
	}
	c.reports = f.Args()
	return c, c.validate()
}

func (c config) validate() error {
	special := len(slices.DeleteFunc([]bool{c.rebuild, c.drain, c.scrub, c.trim, c.preallocate, c.group, c.backup, c.database, c.limits || c.neighbour}, func(set bool) bool { return !set }))
	switch {
	case (c.plots == "") != (len(c.reports) == 0):
		return errors.New("-plot needs saved files as arguments, and nothing else takes arguments")
	case c.rounds < 1, c.slowRounds < 1, c.replicas < 0, c.idle < 0:
		return errors.New("-rounds and -slow-rounds must be at least 1, and -copies and -idle must not be negative")
	case c.length != 0 && c.length < 10*time.Millisecond, c.size != 0 && c.size < mib:
		return errors.New("-length must be at least 10ms, and -size at least 1 MiB")
	case !slices.Contains([]string{"", "direct", "buffered", "auto"}, c.mode):
		return errors.New("-io-mode must be direct, buffered or auto")
	case c.diskSize != 0 && (c.diskSize < stateDiskSize || !canMount()):
		return errors.New("-disk-size must be at least 512 MiB, and needs root and mkfs.xfs")
	case c.flushTime < 0, c.flushTime > time.Second:
		return errors.New("-flush-time must be between 0 and 1s")
	case c.flushTime > 0 && c.noCache:
		return errors.New("-no-write-cache contradicts -flush-time, because such a disk gets no flushes")
	case (c.flushTime > 0 || c.noCache) && (c.diskKind() != memoryDisks || c.limits || c.neighbour):
		return errors.New("-flush-time and -no-write-cache need disks in memory: run as root, without -dir, -limits and -neighbour")
	case (c.tls || c.selectsMixed()) && special > 0:
		return errors.New("-rebuild, -drain, -scrub, -trim, -preallocate, -group, -backup, -database, -limits and -neighbour do not support -tls or the case mixed")
	case special > 1:
		return errors.New("-rebuild, -drain, -scrub, -trim, -preallocate, -group, -backup and -database cannot be combined with each other, or with -limits or -neighbour")
	case c.cases == agedCase && special == 0:
		return c.validateAged()
	case c.age != 0, c.writes != "", c.quick:
		return errors.New("-age, -writes and -quick need -cases aged")
	}
	if err := c.validateMixed(); err != nil {
		return err
	}
	for _, p := range c.described {
		if c.peers == "" && !slices.ContainsFunc(c.setups(), func(s Setup) bool { return s.Replicas == p.Replicas() }) {
			return fmt.Errorf("%s has %d replicas, which no setup has; use -copies or -peers", p.Name(), p.Replicas())
		}
	}
	for _, s := range c.setups() {
		_, badCases := selectCases(c, s)
		_, badPeers := newContenders(c, s)
		if err := errors.Join(badCases, badPeers); err != nil {
			return err
		}
	}
	return nil
}

// memoryDisks is the Disks of a Setup whose disks are in memory.
const memoryDisks = "XFS on tmpfs"

// Setup is the conditions of one comparison.
type Setup struct {
	Replicas  int    `json:"replicas"`
	IOMode    string `json:"io_mode"`
	Disks     string `json:"disks"` // memoryDisks, or the type of the file system that holds them
	Checksums bool   `json:"checksums"`
	Cache     string `json:"checksum_cache,omitempty"` // the value of -checksums
	TLS       bool   `json:"tls,omitempty"`
	Delay     string `json:"delay,omitempty"`      // what bench/delay adds to a round trip
	FlushTime string `json:"flush_time,omitempty"` // the value of -flush-time
	NoCache   bool   `json:"no_write_cache,omitempty"`
}

// setups returns the setups that c asks for.
func (c config) setups() (setups []Setup) {
	counts := []int{cmp.Or(c.replicas, 3)}
	if c.replicas == 0 && !c.tls && c.checksums == "" && !c.selectsMixed() {
		counts = append(counts, 1)
	}
	for _, replicas := range counts {
		s := Setup{Replicas: replicas, IOMode: "direct", Disks: c.diskKind(), Checksums: true, Cache: c.checksums, TLS: c.tls, NoCache: c.noCache}
		if replicas == 1 {
			s.IOMode, s.Checksums = "buffered", c.checksums != ""
		}
		if c.selectsMixed() {
			s.Checksums, s.Cache = true, uncachedChecksums
		}
		if c.flushTime > 0 {
			s.FlushTime = c.flushTime.String()
		}
		s.Delay = os.Getenv(delayenv.RoundTrip)
		s.IOMode = cmp.Or(c.mode, s.IOMode)
		setups = append(setups, s)
	}
	return setups
}

// diskKind chooses disks in memory unless the user names a directory or cannot mount them.
func (c config) diskKind() string {
	if c.dir == "" && canMount() {
		return memoryDisks
	}
	kind := peer.FirstLine("findmnt", "--noheadings", "--output=FSTYPE", "--target", cmp.Or(c.dir, os.TempDir()))
	if c.diskSize > 0 {
		return "XFS on " + kind
	}
	return kind
}

func canMount() bool {
	_, err := exec.LookPath("mkfs.xfs")
	return err == nil && os.Geteuid() == 0
}

func (s Setup) inMemory() bool { return s.Disks == memoryDisks }

func (s Setup) String() string {
	text := fmt.Sprintf("%s, %s I/O, %s", plural(s.Replicas, "replica"), s.IOMode, s.Disks)
	if s.FlushTime != "" {
		text += ", " + s.FlushTime + " flushes"
	}
	if s.NoCache {
		text += ", no volatile cache"
	}
	if !s.Checksums {
		text += ", checksums off"
	}
	if s.Cache != "" {
		text += ", checksums " + s.Cache
	}
	if s.TLS {
		text += ", TLS"
	}
	if s.Delay != "" {
		text += ", " + s.Delay + " delay"
	}
	return text
}

// name identifies the setup in file names.
func (s Setup) name() string {
	return strings.ToLower(strings.NewReplacer(" I/O", "", ",", "", " ", "-", "/", "-", "µ", "u").Replace(s.String()))
}

func plural(n int, noun string) string {
	if n == 1 {
		return "1 " + noun
	}
	return fmt.Sprintf("%d %ss", n, noun)
}

func splitNames(s string) []string {
	return strings.FieldsFunc(s, func(r rune) bool { return r == ',' || r == ' ' })
}
