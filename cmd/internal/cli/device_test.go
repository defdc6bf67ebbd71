package cli

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/csi/plugin"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/internal/testkit/advice"
	"github.com/gabion-storage/gabion/nbd/kernel"
	"github.com/gabion-storage/gabion/nbd/kernel/kerneltest"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// deviceFixture is a real server and a machine with a fake kernel.
type deviceFixture struct {
	t      *testing.T
	server *runningServer
	fake   *kerneltest.Fake
	nbd    *kerneltest.Server
	api    *client.Client
	state  string
	plugin.Machine
}

func newDeviceFixture(t *testing.T) *deviceFixture {
	t.Helper()
	dir, ports := newServerDir(t)
	b := &deviceFixture{t: t, server: start(t, dir, ports), fake: kerneltest.New(), state: filepath.Join(dir, "state")}
	b.Machine = plugin.Machine{Kernel: b.fake, Dialer: b.fake}
	b.nbd = b.fake.Server(fmt.Sprintf("127.0.0.1:%d", b.server.Ports.NBD))
	var err error
	if b.api, err = client.Dial([]string{fmt.Sprintf("127.0.0.1:%d", b.server.Ports.Metadata)}); err != nil {
		t.Fatal(err)
	}
	return b
}

func (b *deviceFixture) close() {
	_ = b.api.Close()
	b.server.stop(b.t)
	b.fake.Close()
	http.DefaultClient.CloseIdleConnections()
}

// run runs a command line on the machine.
func (b *deviceFixture) run(args ...string) (code int, out, errs string) {
	var stdout, stderr bytes.Buffer
	a := &app.App{Out: &stdout, Err: &stderr}
	a.Machine = b.Machine
	code = run(b.t.Context(), a, append([]string{"--server", fmt.Sprintf("127.0.0.1:%d", b.server.Ports.Metadata)}, args...))
	return code, stdout.String(), stderr.String()
}

// asAdvised runs the command of a message that starts with the given words, and returns its output.
// See advice.Complete for more.
func (b *deviceFixture) asAdvised(message, start string, more ...string) string {
	b.t.Helper()
	args := advice.Find(message, start)
	if args == nil {
		b.t.Fatalf("no `gabion %s` in: %s", start, message)
	}
	code, out, errs := b.run(append(advice.Complete(args, more...), "--state", b.state)...)
	if code != 0 {
		b.t.Fatalf("%q: exit %d, %q", args, code, errs)
	}
	return out
}

// volume creates a volume, and serves it.
func (b *deviceFixture) volume(name, node string) *kerneltest.Volume {
	b.t.Helper()
	b.server.gabion(b.t, "volume", "create", name, "--size", "64MiB")
	return b.serve(name, node)
}

// serve attaches a volume to a node and exports that attachment from the fake NBD server.
func (b *deviceFixture) serve(name, node string) *kerneltest.Volume {
	b.t.Helper()
	return b.serveAs(&metapb.AttachRequest{Volume: &metapb.VolumeRef{Name: name}, Node: node})
}

func (b *deviceFixture) serveAs(in *metapb.AttachRequest) *kerneltest.Volume {
	b.t.Helper()
	r, err := b.api.Attach(b.t.Context(), in)
	testkit.Check(b.t, err)
	id, err := metapb.ParseVolumeID("volume", r.GetVolume().GetId())
	testkit.Check(b.t, err)
	attachment, err := block.ParseUUID(r.GetAttachment().GetId())
	testkit.Check(b.t, err)
	v := &kerneltest.Volume{
		Identity: kernel.Identity{Volume: id, Attachment: block.AttachmentID{UUID: attachment}, Epoch: block.CacheEpoch(r.GetVolume().GetCacheEpoch())},
		Token:    kernel.Token(base64.RawURLEncoding.EncodeToString(r.GetAttachment().GetToken())), Size: r.GetVolume().GetSize(), Flags: kerneltest.DefaultFlags,
	}
	b.nbd.Add(v)
	return v
}

// device attaches a volume to the machine under a node's name, as a device.
func (b *deviceFixture) device(name, node string) {
	b.t.Helper()
	if code, _, errs := b.run("attach", name, "--device", "--node", node, "--state", b.state); code != 0 {
		b.t.Fatalf("exit %d, %q", code, errs)
	}
}

func (b *deviceFixture) attachments(name string) int {
	b.t.Helper()
	r, err := b.api.GetVolume(b.t.Context(), &metapb.GetVolumeRequest{Volume: &metapb.VolumeRef{Name: name}})
	testkit.Check(b.t, err)
	return len(r.GetAttachments())
}

// move ends a volume's attachment to one node and attaches it to another.
func (b *deviceFixture) move(name, from, to string) {
	b.t.Helper()
	ref := &metapb.VolumeRef{Name: name}
	if _, err := b.api.Detach(b.t.Context(), &metapb.DetachRequest{Volume: ref, Node: from}); err != nil {
		b.t.Fatal(err)
	}
	if _, err := b.api.Attach(b.t.Context(), &metapb.AttachRequest{Volume: ref, Node: to}); err != nil {
		b.t.Fatal(err)
	}
}

// A container can see its host's devices but cannot manage them. Detaching from there still removes
// the attachment.
func TestDetachFromContainer(t *testing.T) {
	defer goleak.VerifyNone(t, goleak.IgnoreCurrent())
	b := newDeviceFixture(t)
	defer b.close()
	b.volume("v", "here")
	b.device("v", "here")
	s := &hungKernel{Kernel: b.fake, answer: make(chan error, 1)}
	s.answer <- fmt.Errorf("%w: no driver", block.ErrPrecondition)
	b.Kernel = s
	if code, _, errs := b.run("detach", "v", "--node", "here", "--state", t.TempDir()); code != 0 || b.attachments("v") != 0 {
		t.Errorf("exit %d, %q, %d attachments", code, errs, b.attachments("v"))
	}
}

// B033: a device's outage limit is fixed when the device is created.
func TestOutageLimit(t *testing.T) {
	defer goleak.VerifyNone(t, goleak.IgnoreCurrent())
	b := newDeviceFixture(t)
	defer b.close()
	for i, c := range []struct {
		flags []string
		want  time.Duration
	}{{nil, 24 * time.Hour}, {[]string{"--outage-limit", "90s"}, 90 * time.Second}} {
		name := fmt.Sprint("v", i)
		b.volume(name, "here")
		args := append([]string{"attach", name, "--device", "--node", "here", "--state", b.state}, c.flags...)
		for range 2 { // an existing device keeps its limit
			if code, _, errs := b.run(args...); code != 0 {
				t.Fatalf("exit %d, %q", code, errs)
			}
			args = append(args, "--outage-limit", "1h")
		}
		if got := b.fake.DeadTimeout(i); got != c.want {
			t.Errorf("%v: %v", c.flags, got)
		}
	}
	p, err := plugin.New(pluginFlags(t, "--outage-limit=2m"), io.Discard)
	if err != nil || p.Devices.OutageLimit != 2*time.Minute {
		t.Errorf("a plugin: %v", err)
	}
	for i := range 2 {
		if code, _, errs := b.run("detach", fmt.Sprint("v", i), "--state", b.state); code != 0 {
			t.Errorf("exit %d, %q", code, errs)
		}
	}
}

// Without Kubernetes: attach is idempotent, and detach is refused while the device is mounted.
func TestAttachDevice(t *testing.T) {
	defer goleak.VerifyNone(t, goleak.IgnoreCurrent())
	b := newDeviceFixture(t)
	defer b.close()
	b.volume("v", "here")
	attach := []string{"attach", "v", "--device", "--node", "here", "--state", b.state}
	code, first, errs := b.run(attach...)
	if code != 0 || first != "/dev/nbd0\n" || !strings.Contains(errs, "run `gabion attachd`") {
		t.Fatalf("exit %d, %q, %q", code, first, errs)
	}
	if code, again, errs := b.run("attach", "v", "--device", "--state", b.state); code != 0 || again != first { // by the machine's name
		t.Errorf("exit %d, %q, %q", code, again, errs)
	}
	code, out, _ := b.run(append(attach, "-o", "json")...)
	var view struct {
		Device, Node string
		Size         int64
	}
	if err := json.Unmarshal([]byte(out), &view); code != 0 || err != nil || view.Device != "/dev/nbd0" || view.Size != 64<<20 || view.Node != "here" {
		t.Errorf("%v: %s", err, out)
	}
	if code, _, errs := b.run("attach", "v", "--device", "--node", "elsewhere", "--state", b.state); code != 1 || !strings.Contains(errs, "--node here") {
		t.Errorf("another name: exit %d, %q", code, errs)
	}
	unmount := b.fake.Mount(0, "/mnt")
	if code, _, errs := b.run("detach", "v", "--state", b.state); code != 1 || !strings.Contains(errs, "mounted at /mnt") || b.attachments("v") != 1 {
		t.Errorf("mounted: exit %d, %q", code, errs)
	}
	unmount()
	for range 2 {
		if code, _, errs := b.run("detach", "v", "--state", b.state); code != 0 {
			t.Errorf("exit %d, %q", code, errs)
		}
	}
	if nodes, err := b.fake.Places(); err != nil || len(nodes) > 0 && nodes[0].Configured || b.attachments("v") != 0 {
		t.Errorf("%v, %v, %d attachments", nodes, err, b.attachments("v"))
	}
}

// A machine that lost its state directory has a device with a revoked attachment. No advice may
// lead the user to detach another node, and the machine must not adopt that node's name.
func TestDetachWithoutState(t *testing.T) {
	defer goleak.VerifyNone(t, goleak.IgnoreCurrent())
	b := newDeviceFixture(t)
	defer b.close()
	b.volume("db", "n1")
	b.device("db", "n1")
	testkit.Check(t, os.RemoveAll(b.state))
	// With the wrong --node, the advice names the node that owns the local device.
	if code, _, errs := b.run("detach", "db", "--node", "host", "--state", b.state); code != 1 || !strings.Contains(errs, "add --node n1") {
		t.Errorf("attached: exit %d, %q", code, errs)
	}
	b.move("db", "n1", "n2")
	code, _, errs := b.run("detach", "db", "--node", "n1", "--state", b.state)
	if code != 1 || strings.Contains(errs, "--node") || !strings.Contains(errs, "`gabion detach --give-up /dev/nbd0`") {
		t.Errorf("ended: exit %d, %q", code, errs)
	}
	if code, _, errs := b.run("detach", "/dev/nbd0", "--give-up", "--node", "n2", "--state", b.state); code != 0 || b.attachments("db") != 1 {
		t.Errorf("exit %d, %q, %d attachments", code, errs, b.attachments("db"))
	}
	if code, _, errs := b.run("detach", "db", "--node", "n2", "--state", b.state); code != 0 {
		t.Errorf("exit %d, %q", code, errs)
	}
	if name, err := plugin.RecordedNode(b.state); err != nil || name != "" {
		t.Errorf("this machine is %q, %v", name, err)
	}
}

// An attach that times out keeps the attachment, because a concurrent call may be using it.
func TestAttachDeviceFails(t *testing.T) {
	defer goleak.VerifyNone(t, goleak.IgnoreCurrent())
	b := newDeviceFixture(t)
	defer b.close()
	b.server.gabion(t, "volume", "create", "v", "--size", "64MiB")
	attach := []string{"attach", "v", "--device", "--node", "here", "--state", b.state, "--timeout", "2s"}
	code, out, errs := b.run(attach...)
	if code != 1 || out != "" || !strings.Contains(errs, "stays attached to here") || b.attachments("v") != 1 {
		t.Fatalf("exit %d, %q, %q, %d attachments", code, out, errs, b.attachments("v"))
	}
	b.serve("v", "here")
	release := b.fake.Stick("connect")
	if code, _, errs := b.run(attach...); code != 1 || !strings.Contains(errs, "no answer within 2s") || !strings.Contains(errs, "stays attached to here") {
		t.Errorf("a stuck driver: exit %d, %q", code, errs)
	}
	release()
	if code, out, errs := b.run(attach...); code != 0 {
		t.Errorf("again: exit %d, %q, %q", code, out, errs)
	}
	if code, _, errs := b.run("detach", "v", "--state", b.state); code != 0 || b.attachments("v") != 0 {
		t.Errorf("exit %d, %q", code, errs)
	}
}

func TestDeviceIsLinkedByName(t *testing.T) {
	b := newDeviceFixture(t)
	defer b.close()
	expect := func(want ...string) {
		t.Helper()
		var got []string
		for _, link := range testkit.Must(filepath.Glob(b.state + "/volumes/*")) {
			got = append(got, filepath.Base(link)+" "+testkit.Must(os.Readlink(link)))
		}
		if !slices.Equal(got, want) {
			t.Errorf("the links are %q, want %q", got, want)
		}
	}
	for _, name := range []string{"a", "b", "../c"} {
		b.volume(name, "here")
	}
	b.device("a", "here")
	b.device("a", "here")
	expect("a /dev/nbd0")
	b.asAdvised("`gabion detach a`", "detach")
	expect()
	b.serve("a", "here")
	b.device("a", "here")
	b.asAdvised("`gabion detach --give-up /dev/nbd0`", "detach")
	expect()
	// A revoked device leaves its link, which must not lead to the next volume with that number.
	testkit.Check(t, os.Symlink("/dev/nbd0", b.state+"/volumes/a"))
	b.device("b", "here")
	b.device("../c", "here")
	expect("b /dev/nbd0")
	if _, err := os.Lstat(b.state + "/c"); err == nil {
		t.Error("a name has left the directory")
	}
}

// onWrite calls a function with each write.
type onWrite func(text string)

func (f onWrite) Write(p []byte) (int, error) {
	f(string(p))
	return len(p), nil
}

func TestAttachWaitsOnlyForAnUnavailableVolume(t *testing.T) {
	b := newDeviceFixture(t)
	defer b.close()
	attach := []string{"attach", "v", "--device", "--node", "here", "--state", b.state, "--timeout", "2s", "--wait"}
	if code, _, errs := b.run(attach...); code != 1 || strings.Contains(errs, "retrying") {
		t.Errorf("no such volume: exit %d, %q", code, errs)
	}
	b.server.gabion(t, "volume", "create", "v", "--size", "64MiB")
	var out bytes.Buffer
	serve := sync.OnceFunc(func() { b.serve("v", "here") })
	a := &app.App{Out: &out, Machine: b.Machine, Err: onWrite(func(text string) {
		if strings.Contains(text, "retrying") {
			serve()
		}
	})}
	code := run(t.Context(), a, append(attach, "--server", fmt.Sprintf("127.0.0.1:%d", b.server.Ports.Metadata)))
	if code != 0 || out.String() != "/dev/nbd0\n" {
		t.Errorf("exit %d, %q", code, &out)
	}
}

// attachd adopts an existing device, reconnects it, and leaves it connected when it exits.
func TestAttachd(t *testing.T) {
	defer goleak.VerifyNone(t, goleak.IgnoreCurrent())
	b := newDeviceFixture(t)
	defer b.close()
	v := b.volume("v", "here")
	attach := []string{"attach", "v", "--device", "--node", "here", "--state", b.state}
	if code, _, errs := b.run(attach...); code != 0 {
		t.Fatal(errs)
	}
	c := pluginFlags(t, "--node=here", "--state="+b.state)
	c.Machine = plugin.Machine{Kernel: b.fake, Dialer: b.fake}
	p := runPlugin(t, c, fmt.Sprintf("127.0.0.1:%d", b.server.Ports.Metadata))
	if code, _, errs := b.run(attach...); code != 0 || errs != "" { // no hint any more
		t.Errorf("exit %d, %q", code, errs)
	}
	b.nbd.Kill()
	if b.fake.Established() != 0 {
		t.Fatal("the kill proves nothing")
	}
	b.nbd.Serve()
	connected := func() bool {
		d, err := p.Devices.Manager.Find(v.Volume)
		return err == nil && d.Condition.Health == kernel.Connected && b.fake.Established() > 0
	}
	for begin := time.Now(); !connected(); time.Sleep(10 * time.Millisecond) {
		if time.Since(begin) > 20*time.Second {
			t.Fatalf("it is not connected again\n%s", p.log.String())
		}
	}
	other := pluginFlags(t, "--node=elsewhere", "--state="+b.state)
	other.Machine = c.Machine
	testkit.Check(t, other.Complete("127.0.0.1:1"))
	if second, err := plugin.New(other, &p.log); err != nil {
		t.Error(err)
	} else if err := second.Run(t.Context()); err == nil || !strings.Contains(err.Error(), "--node here") {
		t.Errorf("a watcher by another name: %v", err)
	}
	p.end()
	if err := <-p.done; err != nil {
		t.Error(err)
	}
	if b.fake.Established() == 0 {
		t.Error("the device went with it")
	}
	if code, _, errs := b.run("detach", "v", "--state", b.state); code != 0 {
		t.Error(errs)
	}
	if b.fake.Established() != 0 {
		t.Error("sockets are left")
	}
}

// H86, B044: with no server reachable, --give-up on a mounted device fails the waiting requests.
// The device number is free once it is unmounted.
func TestDetachGiveUp(t *testing.T) {
	b := newDeviceFixture(t)
	defer b.close()
	b.volume("v", "here")
	b.device("v", "here")
	unmount := b.fake.Mount(0, "/mnt")
	b.nbd.Kill()
	waits := b.fake.Start(0)
	for _, name := range []string{"v", "/dev/nbd1"} {
		if code, _, errs := b.run("detach", name, "--give-up", "--state", b.state); code != 1 || !strings.Contains(errs, "/dev/nbd0") {
			t.Errorf("%s: exit %d, %q", name, code, errs)
		}
	}
	if code, _, errs := b.run("detach", "/dev/nbd0", "--give-up", "--state", b.state, "--server", "127.0.0.1:1"); code != 0 || !strings.Contains(errs, "mounted at /mnt") {
		t.Errorf("exit %d, %q", code, errs)
	}
	if err := <-waits; !errors.Is(err, block.ErrIO) {
		t.Errorf("a request that waited: %v", err)
	}
	unmount()
	if nodes, err := b.fake.Places(); err != nil || len(nodes) > 0 && nodes[0].Configured {
		t.Errorf("%v, %v", nodes, err)
	}
}

// A host with node credentials connects and disconnects the device of an existing attachment.
func TestDeviceWithNodeCredentials(t *testing.T) {
	defer goleak.VerifyNone(t, goleak.IgnoreCurrent())
	b := newDeviceFixture(t)
	defer b.close()
	b.volume("v", "here")
	file := filepath.Join(t.TempDir(), "here.pem")
	b.server.gabion(t, "tls", "enable")
	b.server.gabion(t, "tls", "set", "--plain-nbd")
	b.server.gabion(t, "credentials", "create", "node:here", "--file", file)
	for range 2 { // as after a reboot
		if code, out, errs := b.run("--credentials", file, "attach", "v", "--device", "--state", b.state); code != 0 || out != "/dev/nbd0\n" {
			t.Fatalf("attach: exit %d, %q, %q", code, out, errs)
		}
		code, out, errs := b.run("--credentials", file, "detach", "v", "--state", b.state)
		if code != 0 || !strings.Contains(out, "has no device") || b.attachments("v") != 1 {
			t.Fatalf("detach: exit %d, %q, %q, %d attachments", code, out, errs, b.attachments("v"))
		}
	}
}

// Each message about a device that its cluster no longer knows leads to the device's removal.
func TestAdviceForAnAbandonedDevice(t *testing.T) {
	for words, provoke := range map[string]func(*deviceFixture) string{
		"revoked attachment": func(b *deviceFixture) string {
			testkit.Check(b.t, os.RemoveAll(b.state))
			b.move("v", "here", "elsewhere")
			_, _, errs := b.run("detach", "v", "--node", "here", "--state", b.state)
			return errs
		},
		"ignoring a device": func(b *deviceFixture) string {
			testkit.Check(b.t, os.RemoveAll(b.state))
			b.move("v", "here", "elsewhere")
			return b.attachdLog(b.server, "ignoring a device")
		},
		"belongs to cluster": func(b *deviceFixture) string {
			other := newDeviceFixture(b.t)
			defer other.close()
			return b.attachdLog(other.server, "belongs to cluster")
		},
	} {
		t.Run(words, func(t *testing.T) {
			b := newDeviceFixture(t)
			defer b.close()
			b.volume("v", "here")
			b.device("v", "here")
			message := provoke(b)
			b.asAdvised(message, "detach --give-up")
			nodes := testkit.Must(b.fake.Places())
			if !strings.Contains(message, words) || len(nodes) > 0 && nodes[0].Configured || b.attachments("v") != 1 {
				t.Errorf("the devices %v and %d attachments after: %s", nodes, b.attachments("v"), message)
			}
		})
	}
}

// attachdLog runs attachd against a server until it has logged some words, and returns its log.
func (b *deviceFixture) attachdLog(s *runningServer, words string) string {
	b.t.Helper()
	c := pluginFlags(b.t, "--node=here", "--state="+b.state)
	c.Machine = b.Machine
	p := runPlugin(b.t, c, fmt.Sprintf("127.0.0.1:%d", s.Ports.Metadata))
	device, _ := kernel.ParseBackend(testkit.Must(b.fake.Node(0)).Backend)
	testkit.Eventually(b.t, time.Minute, "attachd logs "+words, func() bool {
		p.Devices.Manager.Moved(device.Volume) // the first periodic check can be a minute away
		return strings.Contains(p.log.String(), words)
	})
	p.end()
	testkit.Check(b.t, <-p.done)
	return p.log.String()
}

func TestAdviceToAttachAndDetachADevice(t *testing.T) {
	b := newDeviceFixture(t)
	defer b.close()
	b.volume("v", testkit.Must(os.Hostname()))
	_, _, errs := b.run("mount")
	device := strings.TrimSpace(b.asAdvised(errs, "attach", "NAME=v"))
	_, out, _ := b.run("detach", "--give-up", device, "--state", b.state)
	if b.asAdvised(out, "detach"); b.attachments("v") != 0 {
		t.Error("the volume is still attached")
	}
}
