package main

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"strconv"
	"strings"
	"time"
)

// readsAndCommits is a job that replays a generated log. A job file cannot express it: in a mix,
// fio's fsync=1 also flushes after reads, and in a queue it sends several flushes per write,
// without waiting for the write.
const readsAndCommits = "randrw-8k-flush"

// commitLog stands for the path of the log until a round has written it.
const commitLog = "${BENCH_LOG}"

// replayingCommits derives readsAndCommits from the job writeFlush.
func (j job) replayingCommits() job {
	return j.with("rw=randrw", "fsync=0", "time_based=0", "serialize_overlap=1", "read_iolog_chunked=1", "read_iolog="+commitLog)
}

// withLog writes the log that j needs, if any, for volumes of size bytes. The caller must call
// remove, also after an error.
func (j job) withLog(size int64) (_ job, remove func(), err error) {
	if j.value("read_iolog") != commitLog {
		return j, func() {}, nil
	}
	f, err := os.CreateTemp("", "gabion-iolog-*")
	if err != nil {
		return nil, func() {}, err
	}
	const shortestCommit = 100 * time.Microsecond // a faster volume ends its round early
	const spareCommits = 16
	length, _ := time.ParseDuration(j.value("runtime"))
	seed, _ := strconv.ParseUint(j.value("randseed"), 10, 64)
	err = errors.Join(writeCommits(f, int(length/shortestCommit)+spareCommits, size, seed), f.Close())
	return j.replacing(commitLog, f.Name()), func() { _ = os.Remove(f.Name()) }, err
}

// writeCommits writes a fio log in which each commit is a write, two reads and a flush. The flush
// has an offset inside the write, so serialize_overlap holds it back until the write is complete.
func writeCommits(w io.Writer, commits int, size int64, seed uint64) error {
	const page = 8 << 10
	random, log := rand.New(rand.NewPCG(seed, 0)), bufio.NewWriter(w)
	request := func(action string) int64 {
		offset := random.Int64N(size/page) * page
		fmt.Fprintln(log, "volume", action, offset, page)
		return offset
	}
	fmt.Fprint(log, "fio version 2 iolog\nvolume add\nvolume open\n")
	for range commits {
		written := request("write")
		request("read")
		request("read")
		fmt.Fprintln(log, "volume sync", written+page/2, 0)
	}
	return log.Flush()
}

// redirected makes a job that replays a log use its own file instead of the one in the log.
func (j job) redirected() job {
	if file := j.value("filename"); file != "" && j.value("read_iolog") != "" {
		return j.with("replay_redirect=" + strings.ReplaceAll(file, `\:`, ":"))
	}
	return j
}
