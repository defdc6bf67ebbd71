package node_test

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/cluster"
	"github.com/gabion-storage/gabion/test/kube/lab"
)

// replacementSpace has writers on a ReadWriteMany claim named data and on a ReadWriteOnce claim named
// own. Both have one replica on the same server, so its restart stops their I/O but not the metadata
// service.
type replacementSpace struct {
	*sharedSpace
	server *cluster.Server
}

const (
	// replacedNode runs the writers, and exports the shared claim at first.
	replacedNode = "vm-a"
	// replacementLimit bounds each step of a replacement.
	replacementLimit = 2 * time.Minute
)

// counter writes numbers to a file, syncs each if it has a second argument, and prints them. It ends
// with the first error.
const counter = `exec perl -MIO::Handle -e '
	$| = 1;
	open my $log, ">", $ARGV[0] or die "open: $!";
	for (my $n = 1; ; $n++) {
		syswrite $log, "$n\n" and (!$ARGV[1] or $log->sync) or die "write: $!";
		print "$n\n";
		select undef, undef, undef, 0.3;
	}' `

// observer prints a line each second, with ID:NAME:BLOCKED for each plugin and child on its node. A
// killed process has no command line, so it remembers the names.
const observer = `exec perl -e '
	$| = 1;
	sub text { open my $f, "<", shift or return ""; local $/; <$f> }
	for (; ; sleep 1) {
		my $line;
		opendir my $all, "/proc";
		for my $id (grep { /^\d/ && ($name{$_} || $seen{$_}++ < 60) } readdir $all) {
			($name{$id}) = text("/proc/$id/cmdline") =~ /^(?|gabion.(csi)|gabion-mount.*(flush)|gabion-(nfsd|worker|sync))/ if !$name{$id};
			my $states = $name{$id} && join "", map { text($_) =~ /\) ([^Z]) / } glob "/proc/$id/task/*/stat";
			$line .= sprintf " %d:%s:%d", $id, $name{$id}, scalar($states =~ /D/) if $states;
		}
		print "processes$line\n";
	}'`

// process is a plugin, named csi, or one of its children.
type process struct {
	id, name string
	blocked  bool // uninterruptibly
}

type processes []process

func (all processes) plugin() (id string) {
	if i := slices.IndexFunc(all, func(p process) bool { return p.name == "csi" }); i >= 0 {
		return all[i].id
	}
	return ""
}

// among returns the processes that an earlier list has too.
func (all processes) among(earlier processes) processes {
	return slices.DeleteFunc(slices.Clone(all), func(p process) bool {
		return !slices.ContainsFunc(earlier, func(e process) bool { return e.id == p.id })
	})
}

func (all processes) flushesBlocked() bool {
	blocked := func(name string) bool {
		return slices.ContainsFunc(all, func(p process) bool { return p.name == name && p.blocked })
	}
	return blocked("flush") && blocked("sync")
}

func newReplacementSpace(t *testing.T) *replacementSpace {
	s := &replacementSpace{sharedSpace: newSharedSpace(t, "gabion-single", "64Mi", replacedNode)}
	s.claim("own", "64Mi", func(c *corev1.PersistentVolumeClaimSpec) { *c.StorageClassName = "gabion-single" })
	s.pod("own", script(replacedNode, counter+"/own/numbers sync", "own"))
	// This writer never syncs, so each flush of the shared claim has pages to wait for.
	s.pod("data", script(replacedNode, counter+"/data/numbers", "data"))
	onHost := script(replacedNode, observer)
	onHost.HostPID, onHost.Containers[0].SecurityContext = true, &corev1.SecurityContext{Privileged: new(true)}
	s.pod("observer", onHost)
	s.pod("vm-b", script("vm-b", strings.Replace(appender, "0.02", "0.5", 1), "data"))
	s.appenders = []string{"vm-b"}
	for _, pod := range []string{"own", "data", "observer", "vm-b"} {
		s.comes(pod, corev1.PodRunning)
	}
	s.progress()
	if s.server = s.serverOf("data"); s.server != s.serverOf("own") {
		t.Fatal("the claims are on different servers")
	}
	t.Cleanup(func() {
		if t.Failed() { // the server may be stopped, and later tests need it
			s.server.Kill()
			s.check(s.server.Start(context.Background()))
		}
	})
	return s
}

func (s *replacementSpace) serverOf(claim string) *cluster.Server {
	v, err := there.API.GetVolume(s.Context(), &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: s.volume(claim).Spec.CSI.VolumeHandle}})
	s.check(err)
	i := slices.IndexFunc(there.Servers, func(server *cluster.Server) bool { return server.Node == v.GetGrant().GetNode() })
	if i < 0 {
		s.Fatalf("claim %s has no primary", claim)
	}
	return there.Servers[i]
}

// soon is until with the limit of a replacement.
func (s *replacementSpace) soon(what string, complaint func(context.Context) error) {
	s.Helper()
	if err := lab.Until(s.Context(), replacementLimit, complaint); err != nil {
		s.Fatalf("not %s: %v", what, err)
	}
	s.done("%s", what)
}

// await waits until the node's processes meet a condition, and returns them.
func (s *replacementSpace) await(what string, met func(processes) bool) (now processes) {
	s.Helper()
	s.soon(what, func(ctx context.Context) error {
		wait.Sleep(ctx, time.Second) // the observer's period; each request is costly for the node
		line, err := there.Kubelet(ctx, replacedNode, http.MethodGet, "/containerLogs/"+s.name+"/observer/c", url.Values{"tailLines": {"1"}})
		list, valid := strings.CutPrefix(line, "processes")
		now = nil
		for word := range strings.FieldsSeq(list) {
			if fields := strings.Split(word, ":"); len(fields) == 3 {
				now = append(now, process{id: fields[0], name: fields[1], blocked: fields[2] == "1"})
			}
		}
		if err == nil && (!valid || !met(now)) {
			err = errors.New(line)
		}
		return err
	})
	return now
}

// blockFlushes stops the server and requests a snapshot of each claim. Once both flushes are blocked,
// it returns the node's processes, and a function that waits for the snapshots.
func (s *replacementSpace) blockFlushes(round int) (before processes, snapshots func()) {
	s.check(s.server.Stop())
	results := make(chan error, 2)
	for _, claim := range []string{"own", "data"} {
		go func() {
			_, err := there.Snapshot(s.Context(), s.name, fmt.Sprint(claim, "-", round), claim)
			results <- err
		}()
	}
	return s.await("both flushes blocked", processes.flushesBlocked), func() { s.check(errors.Join(<-results, <-results)) }
}

// endPlugin deletes the plugin's pod, and checks that children outlast the plugin. It starts the
// server only then, so that they depend on the next plugin.
func (s *replacementSpace) endPlugin(before processes, kill bool) *corev1.Pod {
	old, err := there.Plugin(s.Context(), replacedNode)
	s.check(err)
	if kill { // the runtime has to kill a stopped plugin
		s.run("observer", "kill -STOP "+before.plugin())
		old.Spec.TerminationGracePeriodSeconds = new(int64(1))
	}
	grace := metav1.DeleteOptions{GracePeriodSeconds: old.Spec.TerminationGracePeriodSeconds}
	s.check(there.Client.CoreV1().Pods(old.Namespace).Delete(s.Context(), old.Name, grace))
	left := s.await("the old plugin gone", func(now processes) bool { return now.among(before).plugin() == "" }).among(before)
	if !left.flushesBlocked() {
		s.Fatalf("of %v, only %v are left", before, left)
	}
	s.done("it has left %+v", left)
	s.check(s.server.Start(s.Context()))
	return old
}

// recovers waits until a new plugin has freed the old one's children, and all writers continue.
func (s *replacementSpace) recovers(old *corev1.Pod, before processes) {
	s.soon("a new plugin ready", func(ctx context.Context) error {
		p, err := there.Plugin(ctx, replacedNode)
		if err == nil && (p.Name == old.Name || len(p.Status.ContainerStatuses) == 0 || !p.Status.ContainerStatuses[0].Ready) {
			err = fmt.Errorf("pod %s: %+v", p.Name, p.Status.ContainerStatuses)
		}
		return err
	})
	s.progress()
	s.writes("own", replacedNode)
	s.writes("data", replacedNode)
	s.await("the old children gone", func(now processes) bool { return len(now.among(before)) == 0 })
}

// verifyAll checks that the volumes have every number that the writers have printed.
func (s *replacementSpace) verifyAll() {
	for _, pod := range []string{"own", "data"} {
		n, err := s.written(s.Context(), pod, replacedNode)
		s.check(err)
		s.run(pod, fmt.Sprintf("seq %d >/tmp/want; sync %s; dd if=%[2]s of=/tmp/got bs=1M count=1 iflag=direct; head -n %[1]d /tmp/got | cmp - /tmp/want", n, "/"+pod+"/numbers"))
	}
	s.verify()
}

// A plugin is replaced ten times while its flushes for two snapshots wait for a restarting server.
func TestSharedPluginReplacements(t *testing.T) {
	s := newReplacementSpace(t)
	for round := range 10 {
		s.done("round %d, exported by %s", round+1, s.exporter().GetNode())
		before, snapshots := s.blockFlushes(round)
		s.recovers(s.endPlugin(before, round%5 == 1), before)
		snapshots()
	}
	s.verifyAll()
}

// Earlier releases keep their children in the container. The manual's remedy ends that deadlock.
func TestSharedPluginDeletedByForce(t *testing.T) {
	s := newReplacementSpace(t)
	before, snapshots := s.blockFlushes(0)
	s.run("observer", "p="+before.plugin()+"; for id in $(pgrep -P $p); do echo $id >/sys/fs/cgroup$(cut -d: -f3 /proc/$p/cgroup)/cgroup.procs || true; done")
	old := s.endPlugin(before, false)
	s.soon("the container stuck", func(ctx context.Context) error {
		log, err := there.Kubelet(ctx, replacedNode, http.MethodGet, "/logs/containerd.log", nil)
		if err == nil && !strings.Contains(log, "unable to remove container's cgroup") {
			err = errors.New("containerd has not failed to remove its cgroup")
		}
		return err
	})
	s.check(there.Client.CoreV1().Pods(old.Namespace).Delete(t.Context(), old.Name, *metav1.NewDeleteOptions(0)))
	s.recovers(old, before)
	snapshots()
	s.verifyAll()
}
