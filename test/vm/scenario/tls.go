package scenario

import (
	"encoding/pem"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/gabion-storage/gabion/internal/testkit/advice"
	"github.com/gabion-storage/gabion/test/vm/lab"
)

func kernelTLS() []lab.Scenario {
	return []lab.Scenario{
		{Name: "tls/suites", Run: tlsSuites},
		{Name: "tls/no-module", Run: tlsNoModule, Timeout: 5 * time.Minute},
		{Name: "tls/load", Run: tlsLoad, Timeout: 10 * time.Minute},
		{Name: "tls/switch", Run: tlsSwitch, Released: true, Timeout: 10 * time.Minute},
		{Name: "tls/signals", Run: tlsSignals},
		{Name: "tls/frozen", Run: tlsFrozen, Timeout: 5 * time.Minute},
		{Name: "tls/sockets", Run: tlsSockets, CPUs: 2, Timeout: 10 * time.Minute},
	}
}

// replacementPause allows for a request that was in flight on a replaced socket.
const replacementPause = 5 * time.Second

// securePlugins starts a controller plugin and a node plugin, each with its own credentials.
func securePlugins(t *lab.T, s *lab.Server) (controller, node *lab.Plugin) {
	t.LoadDriver()
	return t.ControllerPlugin("--credentials", s.Credentials("controller:csi")), t.NodePlugin("--credentials", s.Credentials("node:n1"))
}

// secureCluster is splitCluster with TLS.
func secureCluster(t *lab.T) (s *lab.Server, controller, node *lab.Plugin) {
	s = t.NewServer()
	t.StartSecure(s)
	controller, node = securePlugins(t, s)
	return s, controller, node
}

// awaitCLI repeats a command until the cluster accepts it.
func awaitCLI(t *lab.T, s *lab.Server, args ...string) {
	await(t, "gabion "+strings.Join(args, " "), func() bool {
		_, err := s.TryCLI(args...)
		if err != nil {
			t.Logf("%v", err)
		}
		return err == nil
	})
}

func awaitEncrypted(t *lab.T) {
	await(t, "the kernel encrypts the device's connections", t.Net().Encrypted)
}

// tlsSuites: the kernel and crypto/tls understand each other in all suites of TLS 1.3.
func tlsSuites(t *lab.T) {
	if out := t.Sh("/gabion/bin/ktls", "-test.v"); strings.Count(out, "--- PASS: TestKernelSpeaksEverySuite/") != 3 ||
		!strings.Contains(out, "--- PASS: TestSignalProbe") {
		t.Errorf("%s", out)
	}
}

// tlsNoModule: without the module, a device is refused until the administrator chooses plain NBD.
// The device then follows that setting in both directions.
func tlsNoModule(t *lab.T) {
	restore := t.WithoutModule("tls")
	s, controller, node := secureCluster(t)
	v := t.Volume(controller, node, lab.VolumeSpec{Name: "v", Size: 16 * mib, Block: true})
	v.Create()
	v.Publish()
	refusal := v.TryStage(t.Context())
	t.RefusedAs(refusal, "stage", lab.FailedPrecondition, "modprobe tls", "--plain-nbd")

	s.CLI(advice.Find(refusal.Error(), "tls set")...)
	await(t, "a plain device", func() bool { return v.TryStage(t.Context()) == nil })
	l := t.LoadOf(lab.Light, v.PublishTo("pod"))
	restore()
	l.Outage("plain NBD forbidden", func() {
		s.CLI("tls", "set", "--plain-nbd=false", "--force")
		awaitEncrypted(t)
	})
	l.Quiet("plain NBD chosen", replacementPause, func() {
		s.CLI("tls", "set", "--plain-nbd=true")
		await(t, "plain connections", func() bool { return !t.Net().Encrypted() })
	})
	l.Stop()
	t.NoIOErrors()
}

// tlsLoad: a device outlives its certificate, its CA, its primary and its keys.
func tlsLoad(t *lab.T) {
	servers := t.NewRacks()
	servers[0].Flags = []string{"--certificate-lifetime", "40s"}
	t.StartSecure(servers...)
	controller, node := securePlugins(t, servers[0])
	c := newServed(t, servers, controller, node)
	awaitEncrypted(t)

	held := func() []string { return certificates(node.Flags[1]) }
	first, reconnects := held(), node.Reconnects(c.volume)
	c.load.Quiet("certificates renewed", time.Second, func() {
		await(t, "a new certificate", func() bool { return held()[0] != first[0] })
	})
	c.load.Quiet("the CA rotated", time.Second, func() {
		servers[0].CLI("tls", "rotate-ca")
		await(t, "the old CA is dropped", func() bool { return !slices.Contains(held(), first[len(first)-1]) })
	})
	if n := node.Reconnects(c.volume) - reconnects; n > 0 {
		t.Errorf("renewal and rotation caused %d reconnects", n)
	}
	c.killed()
	c.exhaustKeys()
	awaitEncrypted(t)
	c.end()
}

// certificates returns those of a credentials file. The holder's is first, and a CA is last.
func certificates(file string) (all []string) {
	for b, rest := pem.Decode([]byte(lab.ReadText(file))); b != nil; b, rest = pem.Decode(rest) {
		if b.Type == "CERTIFICATE" {
			all = append(all, string(b.Bytes))
		}
	}
	return all
}

// exhaustKeys passes the key limit with writes while the plugin is down, and then half of the limit
// with reads.
func (c *served) exhaustKeys() {
	replaced := func(what string, traffic func()) {
		c.load.Quiet(what, replacementPause, func() {
			before := c.plugin.Reconnects(c.volume)
			traffic()
			await(c.t, what, func() bool { return c.plugin.Reconnects(c.volume) > before })
		})
		if n := strings.Count(c.plugin.Process().Log(), "keys have reached their limit"); n != 1 {
			c.t.Errorf("%s: the keys reached their limit %d times, want once", what, n)
		}
	}
	file := c.volume.Target("pod") + "/bulk"
	replaced("exhausted keys replaced", func() {
		c.plugin.Kill()
		c.volume.SetKeyLimit(2 * mib)
		c.t.Sh("dd", "if=/dev/zero", "of="+file, "bs=1M", "count=2", "oflag=direct")
		c.plugin.Start()
	})
	replaced("aging keys replaced", func() { c.t.Sh("dd", "if="+file, "of=/dev/null", "bs=1M", "count=1", "iflag=direct") })
}

// tlsSwitch: a released, insecure cluster is upgraded and comes to require TLS, under the load of a
// device that the released plugin created.
func tlsSwitch(t *lab.T) {
	t.Binary = lab.Released
	c := threeReplicas(t)
	t.Binary = lab.Gabion
	for _, s := range c.servers {
		c.load.Quiet(s.Node()+" upgraded", 2*replacementPause, func() {
			s.Process().Terminate(time.Minute)
			s.Start()
			c.whole()
		})
	}
	admin := c.servers[0]
	c.load.Quiet("TLS enabled", replacementPause, func() {
		c.plugin.Restart()
		awaitCLI(t, admin, "tls", "enable")
	})
	c.load.Quiet("the busy device switched", replacementPause, func() {
		defer c.saturate()()
		c.plugin.Flags = []string{"--credentials", admin.Credentials("admin:csi")} // it is controller and node
		c.plugin.Restart()
		awaitEncrypted(t)
	})
	c.load.Quiet("TLS required", replacementPause, func() { awaitCLI(t, admin, "tls", "require") })
	c.killed()
	awaitEncrypted(t)
	c.end()
}

// saturate keeps a request in flight until stop is called. A slow network makes that cheap.
func (c *served) saturate() (stop func()) {
	dir := c.volume.Target("pod") + "/busy"
	c.t.Sh("mkdir", dir)
	restore := c.t.Net().Delay(50 * time.Millisecond)
	l := c.t.LoadOf(lab.Shape{Workers: 2, Span: 128 << 10}, dir)
	return func() {
		restore()
		l.Stop()
	}
}

// tlsSignals: the driver sends in the context of the writing process, so a signal can interrupt it
// in the middle of a record. Without the guard, that breaks the connection on many kernels, and crashes
// the driver of Linux 6.16.
func tlsSignals(t *lab.T) {
	const buffers = "net.ipv4.tcp_wmem"
	usual := strings.TrimSpace(t.Sh("sysctl", "--values", buffers))
	t.Sh("sysctl", buffers+"=4096 16384 65536")
	t.Cleanup(func() { t.Sh("sysctl", buffers+"="+usual) })
	_, controller, node := secureCluster(t)
	v := t.Volume(controller, node, lab.VolumeSpec{Name: "v", Size: 16 * mib, Block: true})
	t.Net().SmallSegments() // a send then waits in the middle of a record
	device, original := v.Up("pod"), t.Dir+"/bulk"
	t.Sh("dd", "if=/dev/urandom", "of="+original, "bs=1M", "count=16")
	restore := t.Net().Limit(4 * mib) // fills the send buffer
	// dd handles SIGUSR1, once it runs.
	writer := t.Start(lab.Spec{Name: "dd", Args: []string{"dd", "if=" + original, "of=" + device, "bs=1M", "oflag=sync", "status=progress"}})
	t.Eventually(time.Minute, "dd starts", func() bool { return strings.Contains(writer.Log(), "bytes") })
	took := t.Eventually(time.Minute, "the interrupted writes", func() bool {
		for range 100 {
			writer.Signal(syscall.SIGUSR1)
			t.Pause(time.Millisecond)
		}
		return !writer.Running()
	})
	restore()
	t.Check(writer.Err(), "the interrupted writes")
	t.Figure("16 MiB written in %.2f s; guarded: %t", took.Seconds(), strings.Contains(node.Process().Log(), `"guarded":true`))
	if n := node.Reconnects(v); n > 0 {
		t.Errorf("the signals caused %d reconnects", n)
	}
	t.Sh("cmp", original, device)
	awaitEncrypted(t)
	t.NoIOErrors()
}

// awaitClosed waits until the node has closed all of its present connections.
func awaitClosed(t *lab.T) {
	silent := t.Net().Connections()
	await(t, "the silent sockets are closed", func() bool {
		return !slices.ContainsFunc(t.Net().Connections(), func(c lab.Connection) bool { return slices.Contains(silent, c) })
	})
}

// tlsSockets: the plugin closes and replaces an encrypted socket whose path has died, on a machine
// with several CPUs.
func tlsSockets(t *lab.T) {
	_, controller, node := secureCluster(t)
	v := t.Volume(controller, node, lab.VolumeSpec{Name: "v", Size: 16 * mib, Block: true})
	l := t.Load(v.Up("pod"))
	l.Outage("packets dropped", func() {
		t.Net().Drop()
		awaitClosed(t)
		t.Net().Heal()
	})
	awaitEncrypted(t)
	l.Stop()
	t.NoIOErrors()
}

// tlsFrozen: the server stops reading in the middle of a large request of XFS.
func tlsFrozen(t *lab.T) {
	s, controller, node := secureCluster(t)
	v := t.Volume(controller, node, lab.VolumeSpec{Name: "v", FS: "xfs"})
	pod := v.Up("pod")
	l := t.Load(pod)
	original := t.Dir + "/bulk"
	t.Sh("dd", "if=/dev/urandom", "of="+original, "bs=1M", "count=4")
	l.Outage("the server frozen, with full send buffers", func() {
		s.Process().Freeze()
		writer := t.Start(lab.Spec{Name: "dd", Args: []string{"dd", "if=" + original, "of=" + pod + "/bulk", "bs=4M", "oflag=direct"}})
		awaitClosed(t)
		s.Process().Thaw()
		await(t, "the large write", func() bool { return !writer.Running() })
		t.Check(writer.Err(), "the large write")
	})
	t.Sh("cmp", original, pod+"/bulk")
	awaitEncrypted(t)
	l.Stop()
	t.NoIOErrors()
}
