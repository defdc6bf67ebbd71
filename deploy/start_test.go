package deploy_test

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"
)

// timeout is far longer than anything here takes.
const timeout = time.Minute

// pod is a server as a pod starts it: by the script of the chart, on an address of its own, with the ports of the manifests.
type pod struct {
	name, address, dir string
	trust              string   // directory of the mounted ConfigMap; "": the chart is insecure
	runtime            []string // a command that prepares the pod's surroundings, and runs its arguments
	cmd                *exec.Cmd
	log                output
}

// output is written by a process while a test reads it.
type output struct {
	mu sync.Mutex
	bytes.Buffer
}

func (o *output) Write(b []byte) (int, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.Buffer.Write(b)
}

func (o *output) String() string {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.Buffer.String()
}

// set lays out the pods of a StatefulSet, on loopback.
func set(t *testing.T, count int) []*pod {
	t.Helper()
	net := fmt.Sprintf("127.%d.%d", 1+rand.N(250), rand.N(250))
	var all []*pod
	for i := range count {
		all = append(all, &pod{name: fmt.Sprintf("gabion-server-%d", i), address: fmt.Sprintf("%s.%d", net, i+1), dir: t.TempDir()})
	}
	return all
}

// start runs a pod on node, which has what an earlier server left in its directory. It knows all pods, and servers elsewhere.
func (p *pod) start(t *testing.T, node string, all []*pod, servers ...string) {
	t.Helper()
	if err := os.MkdirAll(filepath.Join(p.dir, "disks", "a"), 0o700); err != nil {
		t.Fatal(err)
	}
	var members []string
	for _, o := range all {
		servers = append(servers, o.address+":7400")
		if o == p { // as the DNS names it, by which it knows itself
			members = append(members, o.name+".gabion-server")
		} else {
			members = append(members, o.address)
		}
	}
	command := pods(t, render(t, ""))["StatefulSet/gabion-server"].Containers[0].Command
	command = slices.Concat(p.runtime, command, []string{"--node", node, "--listen", p.address, "--harden=false", "--insecure"})
	p.cmd = exec.Command(command[0], command[1:]...)
	p.cmd.Env = append(os.Environ(), "PATH="+filepath.Dir(gabion(t))+":"+os.Getenv("PATH"), "POD_NAME="+p.name, "DIRECTORY="+p.dir, "TRUST="+p.trust,
		"SERVERS="+strings.Join(servers, ","), "MEMBERS="+strings.Join(members, " "))
	p.cmd.Stdout, p.cmd.Stderr = &p.log, &p.log
	if err := p.cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		p.kill()
		if t.Failed() {
			t.Logf("%s:\n%s", p.name, p.log.String())
		}
	})
}

func (p *pod) kill() {
	if p.cmd != nil {
		_ = p.cmd.Process.Kill()
		_ = p.cmd.Wait()
		p.cmd = nil
	}
}

// says waits for words in the log of a pod.
func (p *pod) says(t *testing.T, words string) {
	t.Helper()
	for end := time.Now().Add(timeout); !strings.Contains(p.log.String(), words); time.Sleep(20 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatalf("%s does not say %q", p.name, words)
		}
	}
}

// cluster is the id of the cluster that a server is of.
func (p *pod) cluster(t *testing.T) string {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), timeout)
	defer cancel()
	out, err := exec.CommandContext(ctx, gabion(t), "status", "--server", p.address+":7400").CombinedOutput()
	if err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	for line := range strings.Lines(string(out)) {
		if id, ok := strings.CutPrefix(line, "cluster"); ok {
			return strings.TrimSpace(id)
		}
	}
	t.Fatalf("no cluster in %s", out)
	return ""
}

// One cluster is founded, when all servers are there, and never a second one: not by the first pod on a new node while the network keeps it
// from the others.
func TestOneCluster(t *testing.T) {
	all := set(t, 3)
	founds := "The cluster is bootstrapped when all servers are running"
	all[0].start(t, "n0", all)
	all[0].says(t, founds)
	all[1].start(t, "n1", all)
	all[0].says(t, "Waiting for: "+all[2].address)
	all[2].start(t, "n2", all)
	for _, p := range all {
		p.says(t, `"ready"`)
	}
	first := all[0].cluster(t)

	for _, p := range all {
		p.kill()
	}
	// Pods come back with other addresses, the first one on a new node, and another one where that was.
	founder := all[0].dir
	all = set(t, 3)
	all[1].dir = founder
	all[0].start(t, "n3", all)
	all[0].says(t, founds)
	all[1].start(t, "n0", all)
	all[2].start(t, "n2", all)
	all[0].says(t, `"ready"`)
	if second := all[0].cluster(t); second != first {
		t.Errorf("there are clusters %s and %s", first, second)
	}
}

// A server that was here before starts regardless of the other servers.
func TestSingleServer(t *testing.T) {
	all := set(t, 1)
	for range 2 {
		all[0].log = output{}
		all[0].start(t, "n0", all)
		all[0].says(t, `"ready"`)
		all[0].kill()
	}
}

// The only server of a chart enters the cluster that it is told of.
func TestClusterElsewhere(t *testing.T) {
	first, second := set(t, 1), set(t, 1)
	first[0].start(t, "n0", first)
	first[0].says(t, `"ready"`)
	second[0].start(t, "n1", second, first[0].address+":7400")
	second[0].says(t, `"ready"`)
	if a, b := first[0].cluster(t), second[0].cluster(t); a != b {
		t.Errorf("there are clusters %s and %s", a, b)
	}
}

// With a trust ConfigMap, the first pod bootstraps only if no cluster is published or running. It
// joins only a published one.
func TestStartWithTrust(t *testing.T) {
	first, second := set(t, 1), set(t, 1)
	first[0].trust, second[0].trust = t.TempDir(), t.TempDir()
	first[0].start(t, "n0", first)
	first[0].says(t, `"ready"`)
	id := first[0].cluster(t)

	second[0].start(t, "n1", second, first[0].address+":7400")
	second[0].says(t, "Waiting for: "+first[0].address+":7400")
	if err := os.WriteFile(filepath.Join(second[0].trust, "cluster"), []byte(id), 0o600); err != nil {
		t.Fatal(err)
	}
	second[0].says(t, `"ready"`)
	if joined := second[0].cluster(t); joined != id {
		t.Errorf("there are clusters %s and %s", id, joined)
	}
}

// The first pod joins under the name of a reinstalled node, and bootstraps no second cluster.
func TestReinstalledNode(t *testing.T) {
	all := set(t, 2)
	for i, p := range all {
		p.start(t, fmt.Sprint("n", i), all)
	}
	all[1].says(t, `"ready"`)
	first := all[0].cluster(t)
	all[1].kill()
	if err := os.RemoveAll(filepath.Join(all[1].dir, "data")); err != nil {
		t.Fatal(err)
	}
	all[1] = &pod{name: all[0].name, address: set(t, 1)[0].address, dir: all[1].dir}
	all[1].start(t, "n1", all)
	all[1].says(t, `"ready"`)
	if second := all[1].cluster(t); second != first {
		t.Errorf("there are clusters %s and %s", first, second)
	}
}
