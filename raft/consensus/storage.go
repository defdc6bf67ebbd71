package consensus

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
)

// probeFile is rewritten and synced periodically, so that an idle server notices a hung disk.
const probeFile = "probe"

// storage is the result of the probes of the data directory.
type storage struct {
	probing atomic.Pointer[time.Time] // start of the probe in progress
	last    atomic.Pointer[probed]
}

type probed struct {
	err              error
	full, nearlyFull bool
	available        int64
}

// watchStorage probes the data directory until the node stops.
func (n *Node) watchStorage() {
	for {
		began := time.Now()
		n.storage.probing.Store(&began)
		p := probe(n.config.Dir, int64(n.config.Policy.Segment))
		n.storage.last.Store(&p)
		n.storage.probing.Store(nil)
		if p.err == nil && !p.full {
			n.logs.retry()
		}
		if !wait.Sleep(n.lifetime, n.config.Timing.Survey) {
			return
		}
	}
}

// probe calls a file system full if the log's next segment does not fit, and nearly full if it has
// less than three segments, or less than both 5% and 1 GiB.
func probe(dir string, segment int64) (p probed) {
	var fs unix.Statfs_t
	if p.err = unix.Statfs(dir, &fs); p.err != nil {
		return p
	}
	if fs.Blocks > 0 { // ramfs has no size
		p.available = int64(fs.Bavail) * fs.Bsize
		p.full = p.available < segment || fs.Files > 0 && fs.Ffree == 0
		p.nearlyFull = p.available < max(3*segment, min(int64(fs.Blocks)*fs.Bsize/20, 1<<30))
	}
	f, err := os.OpenFile(filepath.Join(dir, probeFile), os.O_WRONLY|os.O_CREATE, 0o600)
	if err == nil {
		_, err = f.WriteAt([]byte{'\n'}, 0)
		err = errors.Join(err, unix.Fdatasync(int(f.Fd())), f.Close())
	}
	p.err = err
	return p
}

// storageProblem says why this node cannot rely on its data directory, or returns "". It never
// waits for the disk.
func (n *Node) storageProblem(now time.Time) string {
	waited, p := n.logs.stalled(now), n.storage.last.Load()
	if began := n.storage.probing.Load(); began != nil {
		waited = max(waited, now.Sub(*began))
	}
	switch failure := n.logs.failure.Load(); {
	case p != nil && p.full:
		return fmt.Sprintf("--data is full: the file system of %s has %s free", n.config.Dir, block.FormatSize(p.available))
	case failure != nil:
		return fmt.Sprintf("--data fails: %v", *failure)
	case waited > behindAfter*n.config.Timing.Election:
		return fmt.Sprintf("--data hangs: a write to %s has not finished after %v", n.config.Dir, waited.Round(time.Second))
	case p != nil && p.err != nil:
		return fmt.Sprintf("--data fails: %v", p.err)
	}
	if ahead := n.ahead.Load(); ahead != nil {
		return fmt.Sprintf("--data is an older copy: node %s has newer metadata than %s (it waits for a leader; "+
			"if no other server has a vote, see `gabion metadata recover`)", *ahead, n.config.Dir)
	}
	return ""
}

// stuck reports whether a write to the log has taken so long that commands fail instead of waiting.
func (n *Node) stuck() bool { return n.logs.stalled(time.Now()) > behindAfter*n.config.Timing.Election }

func (n *Node) storageError() error {
	return fmt.Errorf("on node %s, %s", n.config.Node, n.storageProblem(time.Now()))
}

// storageWarning says why the data directory may soon have a problem, or returns "".
func (n *Node) storageWarning() string {
	if p := n.storage.last.Load(); p != nil && p.nearlyFull {
		return fmt.Sprintf("--data is nearly full: the file system of %s has %s free", n.config.Dir, block.FormatSize(p.available))
	}
	return ""
}

// storageFull reports whether the last probe found the file system full.
func (n *Node) storageFull() bool {
	p := n.storage.last.Load()
	return p != nil && p.full
}

// logStorage logs when a problem of the data directory begins and ends, and wakes the calls that wait
// for a log that is stuck.
func (n *Node) logStorage() {
	for had := false; wait.Sleep(n.lifetime, n.config.Timing.Survey); {
		problem := n.storageProblem(time.Now())
		if problem != "" && !had {
			n.log.Error("this server cannot rely on its data directory; its volumes keep serving", "err", problem)
		} else if problem == "" && had {
			n.log.Info("the data directory works again")
		}
		if had = problem != ""; n.stuck() {
			n.leadership.wake()
		}
	}
}
