package main

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/gabion-storage/gabion/bench/internal/peer"
)

const (
	mib = 1 << 20
	gib = 1 << 30
)

// The jobs of bench/fio.
const (
	readDepth1   = "randread-4k-depth1"
	readDepth32  = "randread-4k-depth32"
	readConns4   = "randread-4k-conns4"
	readBulk     = "read-128k"
	writeDepth1  = "randwrite-4k-depth1"
	writeDepth32 = "randwrite-4k-depth32"
	writeConns32 = "randwrite-4k-conns32"
	writeBulk    = "write-128k"
	writeFlush   = "randwrite-8k-flush"
	logFlush     = "write-8k-flush"
	readWrite    = "randrw-4k-depth32"
	fill         = "fill-1m"
)

var (
	hotJobs  = []string{readBulk, readDepth1, readDepth32, readConns4, readWrite, writeDepth1, writeDepth32, writeBulk}
	manyJobs = []string{readDepth1, readDepth32, writeDepth1, writeDepth32, writeFlush}
)

// benchCase is a volume state, the jobs that run in it, and the transport that they use.
type benchCase struct {
	name, title string
	state       state
	jobs        []string
	transport   peer.Transport
	size        int64         // of each volume
	volumes     int           // that are driven at once; default: 1
	depths      []int         // the volumes take them in turn; default: the job's depth
	length      time.Duration // of a round
	slow        bool          // it has -slow-rounds rounds
}

// cases are all that a comparison measures. Entries may share a name.
var cases = []benchCase{
	{name: "hot", title: "Prefilled volume", state: filled, jobs: hotJobs},
	{name: "flush", title: "Write and flush", state: filled, jobs: []string{writeFlush}},
	{name: "write-through", title: "Every write durable", state: writeThrough, jobs: []string{writeDepth1, writeDepth32}},
	{name: "new", title: "New large volume", state: blank, jobs: []string{writeDepth1}, size: 100 * gib, length: 5 * time.Second},
	{name: "new", title: "New large volume", state: blank, jobs: []string{writeDepth32}, size: 500 * gib, length: 5 * time.Second},
	{name: "fill", title: "First sequential fill", state: blank, jobs: []string{fill}, size: gib},
	{name: "many", title: "32 volumes at once", state: filled, jobs: manyJobs, size: 16 * mib, volumes: 32},
	{name: "many-snapshot", title: "32 volumes after a snapshot", state: resnapshotted, jobs: []string{writeFlush}, size: 32 * mib, volumes: 32},
	{name: "log-snapshot", title: "A log after a snapshot", state: resnapshotted, jobs: []string{logFlush}, size: 256 * mib},
	{
		name: mixedCase, title: "64 volumes, reads and flushed writes", state: filled, jobs: []string{readsAndCommits},
		size: mixedSize, volumes: mixedVolumes, depths: []int{1, 2, 3, 4}, length: 5 * time.Second,
	},
	{name: "clients", title: "32 clients of one volume", state: filled, jobs: []string{writeConns32}},
	{name: "tcp", title: "Over TCP", state: filled, jobs: []string{readDepth32, writeDepth1, writeDepth32}, transport: peer.TCP},
	{name: "relay", title: "Through a relay", state: filled, jobs: []string{readDepth32, writeDepth1, writeDepth32}, transport: peer.Relay},
	{name: "idle", title: "After a pause", state: idle, jobs: []string{writeDepth1}, slow: true},
	{name: "snapshot-start", title: "The first seconds after a snapshot", state: snapshotted, jobs: []string{writeDepth32}, length: 4 * time.Second},
	{name: "snapshot", title: "After a snapshot", state: snapshotted, jobs: []string{writeDepth32}, size: 2 * gib, length: time.Minute, slow: true},
}

// The size and length of a case that has none of its own.
const (
	usualSize   = 512 * mib
	usualLength = 2 * time.Second
)

func caseNames() (names []string) {
	for _, b := range cases {
		names = append(names, b.name)
	}
	return slices.Compact(names)
}

func defaultCases(c config, s Setup) []string {
	switch {
	case c.tls, c.checksums != "":
		return []string{"hot", "flush"}
	case s.Replicas == 1:
		return []string{"hot", "flush", "write-through", "new", "fill", "many", "tcp"}
	default:
		// All cases use TCP here, and mixed needs its own setup.
		return slices.DeleteFunc(caseNames(), func(name string) bool { return name == "tcp" || name == mixedCase })
	}
}

// selectCases returns the cases that c asks for in a setup, with all their fields set.
func selectCases(c config, s Setup) (selected []benchCase, err error) {
	names, jobs := splitNames(c.cases), splitNames(c.jobs)
	for _, name := range names {
		if !slices.Contains(caseNames(), name) {
			return nil, fmt.Errorf("no case %q; the cases are %s, or %s alone", name, strings.Join(caseNames(), ", "), agedCase)
		}
	}
	if len(names) == 0 {
		names = defaultCases(c, s)
	}
	for _, b := range cases {
		if len(jobs) > 0 {
			b.jobs = slices.DeleteFunc(slices.Clone(b.jobs), func(j string) bool { return !slices.Contains(jobs, j) })
		}
		if len(b.jobs) > 0 && slices.Contains(names, b.name) {
			selected = append(selected, b.configured(c))
		}
	}
	for _, j := range jobs {
		if !slices.ContainsFunc(selected, func(b benchCase) bool { return slices.Contains(b.jobs, j) }) {
			return nil, fmt.Errorf("none of the selected cases has the job %q", j)
		}
	}
	return selected, nil
}

// configured applies the flags and the defaults. A sparse volume keeps its size, which costs
// nothing and is the point of its case.
func (b benchCase) configured(c config) benchCase {
	b.volumes = cmp.Or(b.volumes, 1)
	b.length = cmp.Or(c.length, b.length, usualLength)
	b.size = cmp.Or(b.size, usualSize)
	if c.size != 0 && !b.sparse() {
		b.size = max(1, c.size/int64(b.volumes)/mib) * mib
	}
	return b
}

// sparse reports whether most of the case's volume is never written.
func (b benchCase) sparse() bool { return b.state == blank && !slices.Contains(b.jobs, fill) }

// footprint estimates the disk space that one replica of the case's volumes takes.
func (b benchCase) footprint() int64 {
	switch {
	case b.sparse():
		return int64(b.length.Seconds() * 200 * mib)
	case b.state == snapshotted:
		return 2 * b.size
	case b.state == resnapshotted: // short rounds of flushed writes change a fraction of the data
		return int64(b.volumes) * b.size * 3 / 2
	default:
		return int64(b.volumes) * b.size
	}
}
