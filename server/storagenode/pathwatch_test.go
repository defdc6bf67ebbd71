package storagenode

import (
	"fmt"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/daemon"
)

// pathRig is the pathWatch of n1, which relays one volume with replicas on n1, n2 and n3.
type pathRig struct {
	t        *testing.T
	watch    pathWatch
	now      time.Time
	requests daemon.Progress
	answered bool // the client gets answers
	left     bool // there is no client
	paths    map[string]pathProbe
	probes   int
}

// expect runs a check every second, and compares the last one's findings.
func (r *pathRig) expect(what string, d time.Duration, want string) {
	r.t.Helper()
	p := pathProber{
		self: "n1", clock: func() time.Time { return r.now }, relays: func(block.VolumeID) bool { return true },
		nodesOf: func(block.VolumeID) []string { return []string{"n2", "n1", "n2", "n3"} },
		probe: func(nodes []string) map[string]pathProbe {
			outcomes := map[string]pathProbe{}
			for _, node := range nodes {
				outcomes[node] = r.paths[node]
				r.probes++
			}
			return outcomes
		},
	}
	var got string
	for range d / time.Second {
		if r.now, r.requests.Waiting, got = r.now.Add(time.Second), 1, ""; r.answered {
			r.requests.Answered++
		}
		requests := map[block.VolumeID]daemon.Progress{}
		if !r.left {
			requests[block.VolumeID{}] = r.requests
		}
		list, _ := r.watch.check(p, requests)
		for _, cut := range list {
			got += fmt.Sprint(cut.Nodes, cut.Waiting)
		}
	}
	if got != want {
		r.t.Errorf("%s: got %q, want %q", what, got, want)
	}
}

func TestPathWatch(t *testing.T) {
	type paths = map[string]pathProbe
	cut := pathProbe{silent: true, noReplica: true}
	r := &pathRig{t: t, now: time.Unix(1e9, 0), answered: true, paths: paths{"n3": cut}}
	if r.expect("clients get answers", time.Minute, ""); r.probes > 0 {
		t.Errorf("%d probes without a reason", r.probes)
	}
	r.answered, r.paths = false, nil
	r.expect("an overloaded primary", time.Minute, "")
	for range 5 {
		r.paths = paths{"n2": cut}
		r.expect("a full link loses some probes", silentPathAfter, "")
		r.paths = nil
		r.expect("and then passes one", time.Second, "")
	}
	r.paths = paths{"n2": cut}
	r.expect("a cut path", silentPathAfter+time.Second, "[n2] true")
	r.answered = true
	r.expect("the volume has moved", time.Hour, "[n2] false")
	r.paths = paths{"n2": cut, "n3": {silent: true}}
	r.expect("a second NBD port is blocked", time.Minute, "[n2 n3] false")
	r.paths = paths{"n2": cut, "n3": cut}
	r.expect("this server would lack two replicas", time.Second, "[n2 n3 n1] false")
	r.left = true
	r.expect("the client has left", time.Second, "")

	r.left, r.answered, r.paths = false, false, paths{"n2": {narrow: true, noReplica: true}}
	r.expect("a short MTU mismatch", narrowPathAfter, "")
	r.expect("a long one", 2*time.Second, "[n2] true")
	r.paths = nil
	r.expect("the path works again", time.Second, "")
}
