package node_test

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/gabion-storage/gabion/csi/share/tunnel"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/test/kube/internal/nodelab"
	"github.com/gabion-storage/gabion/test/kube/lab"
)

// appender appends two synced lines under one fcntl lock, and then prints their number. It ends
// with the first error. A second holder of the lock would separate or overwrite the lines.
const appender = `exec perl -e '
	use Fcntl; use IO::Handle; $| = 1;
	open my $log, "+>>", "/data/log" or die "open: $!";
	sub set { my $range = pack "ssx4qqix4", shift, 0, 0, 0, 0; fcntl $log, F_SETLKW, $range or die "fcntl: $!" }
	for (my $n = 1; ; $n++) {
		set F_WRLCK;
		for my $part ("begin", "end") { syswrite $log, "$part $ARGV[0] $n\n" and $log->sync or die "write: $!" }
		set F_UNLCK;
		print "$n\n";
		select undef, undef, undef, 0.02;
	}' $(uname -n)`

// sharedSpace is a space with a ReadWriteMany claim named data. Each pod has the name of its node.
type sharedSpace struct {
	*space
	id        string   // of the volume
	appenders []string // the nodes with one
}

// newSharedSpace returns a space whose claim is exported by a node that only holds it.
func newSharedSpace(t testing.TB, class, size, exporter string) *sharedSpace {
	if !*userMode {
		t.Skip("run make shared")
	}
	s := &sharedSpace{space: newSpace(t)}
	for node := range there.Machines {
		s.check(there.WaitReady(t.Context(), node))
	}
	if class == "own-key" {
		secret := &corev1.Secret{ObjectMeta: metav1.ObjectMeta{Name: "data"}, StringData: map[string]string{"passphrase": "only this claim has it"}}
		_, err := there.Client.CoreV1().Secrets(s.name).Create(t.Context(), secret, metav1.CreateOptions{})
		s.check(err)
	}
	s.claim("data", size, func(c *corev1.PersistentVolumeClaimSpec) {
		*c.StorageClassName, c.AccessModes = class, append(c.AccessModes, corev1.ReadWriteMany) // the kubelet names only the first
	})
	s.pod(exporter, script(exporter, "exec sleep infinity", "data"))
	s.comes(exporter, corev1.PodRunning)
	s.id = s.volume("data").Spec.CSI.VolumeHandle
	return s
}

func (s *sharedSpace) appendOn(nodes ...string) {
	for _, node := range nodes {
		s.pod(node, script(node, appender, "data"))
	}
	for _, node := range nodes {
		s.comes(node, corev1.PodRunning)
	}
	s.appenders = append(s.appenders, nodes...)
	s.progress()
}

// progress waits until each appender has completed a record that it began after this call.
func (s *sharedSpace) progress() {
	s.Helper()
	from := map[string]int{}
	err := lab.Until(s.Context(), 3*time.Minute, func(ctx context.Context) (stalled error) {
		for _, node := range s.appenders {
			now, err := s.written(ctx, node, node)
			if _, seen := from[node]; err == nil && !seen {
				from[node] = now
			}
			if err != nil && strings.Contains(err.Error(), " line ") { // Perl's last words
				s.Fatalf("the appender on %s failed: %v", node, err)
			}
			if err != nil || now <= from[node]+1 {
				stalled = errors.Join(stalled, err, fmt.Errorf("%s has written %d", node, now))
			}
		}
		if stalled != nil {
			wait.Sleep(ctx, 400*time.Millisecond) // reading a log is expensive for these nodes
		}
		return stalled
	})
	s.check(err)
}

// exporter returns the client that has the volume's attachment, or nil.
func (s *sharedSpace) exporter() *metapb.ShareClient {
	v, err := there.API.GetVolume(s.Context(), &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Id: s.id}})
	s.check(err)
	for _, a := range v.GetAttachments() {
		for _, c := range v.GetVolume().GetShare().GetClients() {
			if !a.GetNfsClient() && !a.GetRevoking() && c.GetNode() == a.GetNode() {
				return c
			}
		}
	}
	return nil
}

// movesFrom waits until another node is the exporter.
func (s *sharedSpace) movesFrom(node string) {
	s.until("exported by another node than "+node, func(context.Context) error {
		if now := s.exporter(); now == nil || now.GetNode() == node {
			return errors.New("it has not moved")
		}
		return nil
	})
}

// pause makes a fault, and reports for how long the appenders made no progress at most.
func (s *sharedSpace) pause(what string, fault func()) {
	began := time.Now()
	fault()
	s.progress()
	s.done("%s: a pause of at most %.1f s", what, time.Since(began).Seconds())
}

// onNode runs a script as root among the processes of a node.
func (s *space) onNode(node, text string) (string, error) {
	p, err := there.Plugin(s.Context(), node)
	s.check(err)
	return runIn(s.Context(), p, "driver", text)
}

// killPlugin kills a node's plugin with its NFS servers. It deletes the pod, which the kubelet
// would restart after a longer delay each time.
func (s *space) killPlugin(node string) {
	p, err := there.Plugin(s.Context(), node)
	s.check(err)
	_, _ = s.onNode(node, "pkill -KILL -f ^gabion.[cn]") // it ends with its container
	s.check(there.Client.CoreV1().Pods(p.Namespace).Delete(s.Context(), p.Name, *metav1.NewDeleteOptions(0)))
}

// verify checks that the log consists of whole records, and has all that the appenders have
// printed. A node in cut may have left one record unfinished.
func (s *sharedSpace) verify(cut ...string) {
	s.Helper()
	acknowledged := map[string]int{}
	for _, node := range s.appenders {
		n, err := s.written(s.Context(), node, node)
		s.check(err)
		acknowledged[node] = n
	}
	s.progress()
	lines, found := strings.Split(s.run(s.appenders[0], "dd if=/data/log bs=1M iflag=direct status=none"), "\n"), map[string]int{}
	for i := 0; i < len(lines)-2; i++ { // the last record may be in progress
		var node string
		var n int
		if _, err := fmt.Sscanf(lines[i], "begin %s %d", &node, &n); err != nil || n != found[node]+1 {
			s.Fatalf("line %d does not follow record %d: %q", i+1, found[node], lines[max(0, i-3):i+2])
		}
		if lines[i+1] == fmt.Sprintf("end %s %d", node, n) {
			found[node], i = n, i+1
		} else if !slices.Contains(cut, node) {
			s.Fatalf("line %d does not end its record: %q", i+2, lines[max(0, i-3):i+3])
		}
	}
	for node, n := range acknowledged {
		if found[node] < n {
			s.Errorf("%s has synced %d records, and the log has %d", node, n, found[node])
		}
	}
	s.done("the log is whole: %v", found)
}

// dialAs connects to the exporter with the key of a node's plugin.
func (s *sharedSpace) dialAs(node string) error {
	text, err := s.onNode(node, "base64 /run/gabion/nfs/key")
	s.check(err)
	seed, err := base64.StdEncoding.DecodeString(strings.TrimSpace(text))
	s.check(err)
	path := filepath.Join(s.TempDir(), "key")
	s.check(os.WriteFile(path, seed, 0o600))
	key, err := tunnel.LoadKey(path)
	s.check(err)
	exporter := s.exporter()
	c, err := key.Dial(s.Context(), exporter.GetAddress(), exporter.GetKey(), s.id)
	if err == nil {
		_ = c.Close()
	}
	return err
}

// Two pods append under a lock, while the exporter is partitioned once and killed ten times.
func TestSharedLocks(t *testing.T) {
	s := newSharedSpace(t, "gabion", "64Mi", "vm-c")
	s.appendOn("vm-a", "vm-b")
	var heal func() error
	s.pause("the exporter was partitioned", func() {
		var err error
		heal, err = there.Isolate("vm-c")
		s.check(err)
	})
	s.check(heal())
	s.until("the old exporter reachable", func(context.Context) error { _, err := s.onNode("vm-c", "true"); return err })
	s.run("vm-c", "echo back >/data/healed; sync /data/healed")
	for i := range 10 {
		switch node := s.exporter().GetNode(); i % 3 {
		case 0:
			s.pause("the plugin of "+node+" was killed", func() { s.killPlugin(node) })
		case 1:
			s.pause("the NFS server of "+node+" was killed", func() {
				_, err := s.onNode(node, "pkill -KILL -f ^gabion-nfsd")
				s.check(err)
			})
		case 2:
			s.pause("the plugin of "+node+" hung, and was killed", func() {
				_, err := s.onNode(node, "pkill -STOP -f ^gabion.csi")
				s.check(err)
				s.movesFrom(node)
				s.killPlugin(node)
			})
		}
	}
	s.verify()
}

// The export of an encrypted claim leaves a node with its last pod. That node is then refused, like
// one that never had the claim.
func TestSharedDrain(t *testing.T) {
	s := newSharedSpace(t, "own-key", "64Mi", "vm-c")
	s.appendOn("vm-a")
	if err := s.dialAs("vm-b"); !errors.Is(err, block.ErrPermission) {
		t.Errorf("a node without the claim: %v", err)
	}
	s.check(s.dialAs("vm-a"))
	s.appendOn("vm-b")
	s.check(there.Client.CoreV1().Pods(s.name).Delete(t.Context(), "vm-c", metav1.DeleteOptions{}))
	s.movesFrom("vm-c")
	s.pause("the exporter was drained", func() {})
	s.until("the drained node refused", func(context.Context) error {
		if err := s.dialAs("vm-c"); !errors.Is(err, block.ErrPermission) {
			return errors.Join(err, errors.New("it is admitted"))
		}
		return nil
	})
	s.verify()
}

// A claim has the pod's group and metrics, grows, and is flushed on every node for a snapshot.
func TestSharedFeatures(t *testing.T) {
	s := newSharedSpace(t, "gabion", "64Mi", "vm-a")
	user, id := script("vm-b", "exec 3>/data/open; echo cached >&3; touch /tmp/written; exec sleep infinity", "data"), int64(1234)
	user.SecurityContext = &corev1.PodSecurityContext{RunAsUser: &id, FSGroup: &id}
	s.pod("vm-b", user)
	s.comes("vm-b", corev1.PodRunning)
	s.run("vm-b", "until test -e /tmp/written; do sleep 0.1; done")
	_, err := there.Snapshot(t.Context(), s.name, "taken", "data")
	s.check(err)
	s.claim("restored", "64Mi", func(c *corev1.PersistentVolumeClaimSpec) { c.DataSource = lab.OfSnapshot("taken") })
	s.pod("reader", script("vm-c", "cat /restored/open; stat -c %u:%g /restored/open", "restored"))

	patch := []byte(`{"spec": {"resources": {"requests": {"storage": "256Mi"}}}}`)
	_, err = there.Client.CoreV1().PersistentVolumeClaims(s.name).Patch(t.Context(), "data", "application/merge-patch+json", patch, metav1.PatchOptions{})
	s.check(err)
	s.until("the claim grown", func(ctx context.Context) error {
		c, err := there.Client.CoreV1().PersistentVolumeClaims(s.name).Get(ctx, "data", metav1.GetOptions{})
		if err == nil && c.Status.Capacity.Storage().String() != "256Mi" {
			err = fmt.Errorf("%+v", c.Status)
		}
		return err
	})
	s.run("vm-b", "test $(df --output=size -B1M /data | tail -1) -gt 200")
	for node, exporting := range map[string]string{"vm-a": "1", "vm-b": "0"} {
		metrics, err := s.onNode(node, "bash -c 'exec 3<>/dev/tcp/127.0.0.1/7481; printf \"GET\\x20/metrics\\x20HTTP/1.0\\n\\n\" >&3; cat <&3'")
		for name, value := range map[string]string{"health": "0", "exporting": exporting, "exports_total": exporting} {
			if want := fmt.Sprintf("gabion_share_%s{volume_id=%q} %s\n", name, s.id, value); !strings.Contains(metrics, want) {
				t.Errorf("%s lacks %s: %v", node, want, err)
			}
		}
	}
	s.comes("reader", corev1.PodSucceeded)
	if read := s.log("reader"); read != "cached\n1234:1234" {
		t.Errorf("the snapshot has %q", read)
	}
}

// The exporter's node loses power together with one of the appenders. The node does not return
// before the end, so this test comes last.
func TestSharedNodeLost(t *testing.T) {
	s := newSharedSpace(t, "gabion", "64Mi", "vm-c")
	s.pod("appender", script("vm-c", appender, "data"))
	s.comes("appender", corev1.PodRunning)
	s.appendOn("vm-a", "vm-b")
	s.pause("the exporter's node lost power", there.Machines["vm-c"].Stop)
	s.verify("vm-c")
	s.check(there.Boot(t.Context(), nodelab.Node{Name: "vm-c", Number: 2, Rack: "r3"}))
}
