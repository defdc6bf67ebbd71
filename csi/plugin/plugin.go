// Package plugin is `gabion csi` and `gabion attachd`. It assembles the CSI services and keeps the
// kernel devices of this machine connected.
package plugin

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/gabion-storage/gabion/csi/controller"
	"github.com/gabion-storage/gabion/csi/driver"
	"github.com/gabion-storage/gabion/csi/kube"
	"github.com/gabion-storage/gabion/csi/kube/eviction"
	"github.com/gabion-storage/gabion/csi/kube/fence"
	"github.com/gabion-storage/gabion/csi/kube/scaler"
	"github.com/gabion-storage/gabion/csi/kubelet"
	"github.com/gabion-storage/gabion/csi/node"
	"github.com/gabion-storage/gabion/csi/plugin/systemd"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/daemon"
	"github.com/gabion-storage/gabion/internal/fault"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/internal/wait"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/client"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/credentials"
)

// Plugin is one `gabion csi` or `gabion attachd` process. Each component is set by the step that
// starts it.
type Plugin struct {
	Config
	process.Gate
	log     *slog.Logger
	version daemon.Version
	group   *daemon.Group

	listener     net.Listener // of the endpoint
	httpListener net.Listener // of --http
	serving      sync.WaitGroup
	registry     *prometheus.Registry
	faultSet     *fault.Set // nil: no injection
	http         *daemon.HTTP

	security      security
	misconfigured error // keeps the plugin unready

	client  *client.Client
	Devices *Devices      // nil in a controller
	stager  *node.Service // nil without a node service
	driver  *driver.Server

	registration *kubelet.Registration // nil: a sidecar registers the driver
	kubeAPI      *kube.Client          // nil: no loop of the controller needs it
	unlabelled   bool                  // started without its optional rack label

	supervising  atomic.Bool // Devices is open
	shuttingDown atomic.Bool // the host was shutting down when the plugin was told to stop
	warnOfInit   sync.Once
}

// steps lists the plugin's components in startup order. They stop in reverse order.
func (p *Plugin) steps() []daemon.Step {
	steps := []daemon.Step{
		// Detect another plugin on the same socket before changing anything. Early clients wait.
		{Name: "endpoint", Start: p.listen, Stop: p.closeListeners},
		{Name: "http", Start: p.startHTTP, Stop: p.stopHTTP},
		{Name: "metadata client", Start: p.dial, Stop: func(context.Context) error { return p.client.Close() }},
		daemon.Loop("credentials", func(ctx context.Context) { p.security.Run(ctx, p.client, p.log) }),
	}
	mode := Mode(p.Mode)
	if mode != ModeController {
		p.Devices = &Devices{State: p.State, Node: p.Node, OutageLimit: p.OutageLimit, Log: p.log, faults: p.faultSet, secretDir: p.EncryptionSecretDir, Machine: p.Machine}
		steps = append(steps,
			// Report unmet host requirements now, not when the first pod starts.
			daemon.Step{Name: "kernel devices", Start: p.openDevices, Stop: func(context.Context) error { return p.Devices.Close() }},
			daemon.Step{Name: "child processes", Start: p.isolateChildren},
			// From here on, existing devices are supervised, independently of CSI calls.
			daemon.Loop("device watch", func(ctx context.Context) { p.Devices.Manager.Run(ctx) }),
			daemon.Loop("event watch", p.watchEvents),
			// This stops after the exports, whose clients must not get the errors of a failed device.
			daemon.Step{Name: "release of devices", Stop: p.releaseDevices},
			daemon.Loop("stall watch", p.endStalls),
		)
	}
	if p.Kube.RackLabel != "" {
		// This can wait indefinitely, so it comes after device supervision.
		steps = append(steps, daemon.Step{Name: "rack", Start: p.findRack}, daemon.Loop("rack watch", p.awaitRack))
	}
	if mode.node() {
		// Attaching requires a registered node. This is a background loop, so that an unreachable
		// metadata service does not block startup.
		steps = append(steps, daemon.Loop("registration", func(ctx context.Context) { p.announcer().run(ctx) }),
			// Operations outlive cancelled calls.
			daemon.Step{Name: "node service", Start: p.openNodeService, Stop: func(ctx context.Context) error { return p.stager.Close(ctx) }},
			daemon.Step{Name: "shared volumes", Start: p.openShares},
			daemon.Loop("exports", p.runShares))
	}
	if p.socket != "" {
		steps = append(steps, daemon.Step{Name: "csi", Start: p.startCSI, Stop: p.stopCSI})
	}
	if p.Fence || p.ScaleServers.Enabled() || p.GuardServers.Enabled() {
		steps = append(steps, daemon.Step{Name: "Kubernetes client", Start: p.dialKube, Stop: func(context.Context) error { return p.kubeAPI.Close() }})
	}
	if p.Fence {
		steps = append(steps, daemon.Loop("fencing", p.fenceNodes))
	}
	if p.ScaleServers.Enabled() {
		steps = append(steps, daemon.Loop("scaling", p.scaleServers))
	}
	if p.GuardServers.Enabled() {
		steps = append(steps, daemon.Loop("eviction guard", p.guardServers))
	}
	if p.reportsClaims() {
		steps = append(steps, daemon.Loop("claims", p.followClaims))
	}
	if p.RegistrationSocket != "" {
		// As soon as the kubelet sees the socket it calls the driver.
		steps = append(steps,
			daemon.Step{Name: "kubelet registration", Start: p.registerWithKubelet, Stop: p.unregisterFromKubelet},
			daemon.Loop("volume events", p.reportVolumes))
	}
	return append(steps, daemon.Step{Name: "readiness", Start: p.ready, Stop: p.Stopping})
}

// Run serves until ctx ends or a component fails.
func (p *Plugin) Run(ctx context.Context) error {
	p.log.Info("starting", "mode", p.Mode, "node", p.Node, "rack", p.Rack, "version", p.version.Version, "endpoint", p.Endpoint)
	serving, stop := context.WithCancel(context.WithoutCancel(ctx))
	defer stop()
	defer context.AfterFunc(ctx, func() { p.settle(serving); stop() })()
	if err := p.group.Run(serving); errors.Is(err, errLabelled) {
		return err
	} else if err != nil {
		p.log.Error("exiting after a failure", "err", err)
		return err
	}
	p.log.Info("shut down cleanly")
	return nil
}

func (p *Plugin) listen(context.Context) (err error) {
	defer func() {
		if err != nil {
			err = errors.Join(err, p.closeListeners(context.Background()))
		}
	}()
	if p.httpHost != "" {
		if p.httpListener, err = daemon.ListenTCP(p.httpHost, p.httpPort, "--http"); err != nil {
			return err
		}
	}
	if p.socket == "" {
		return nil
	}
	// Any client of the socket can mount and delete volumes.
	p.listener, err = listenForRoot(p.socket, "--endpoint")
	return err
}

// listenForRoot binds a socket that only its owner can use, and creates its directory if needed.
func listenForRoot(path, flag string) (net.Listener, error) {
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return nil, fmt.Errorf("%w: creating the directory of %s: %w", block.ErrUnavailable, flag, err)
	}
	l, err := daemon.ListenUnix(path, flag)
	if err != nil {
		return nil, err
	}
	if err := os.Chmod(path, 0o600); err != nil {
		return nil, errors.Join(fmt.Errorf("%w: %s: %w", block.ErrUnavailable, flag, err), l.Close())
	}
	return l, nil
}

func (p *Plugin) closeListeners(context.Context) error {
	return process.CloseAll(p.listener, p.httpListener)
}

func (p *Plugin) startHTTP(context.Context) error {
	p.WaitFor("it is starting")
	p.registry = daemon.NewRegistry(p.version)
	if p.httpListener == nil {
		return nil
	}
	p.http = daemon.NewHTTP(daemon.HTTPConfig{Metrics: p.registry, Ready: p.Readiness, Faults: p.faultSet, OpenProfiles: p.faultSet != nil, Log: p.log})
	p.http.Start(p.httpListener, p.group.Fail)
	return nil
}

func (p *Plugin) stopHTTP(ctx context.Context) error {
	if p.http == nil {
		return nil
	}
	return p.http.Stop(ctx)
}

func (p *Plugin) openDevices(context.Context) error {
	p.Devices.TLS = credentials.ForNBD(p.security)
	if err := p.Devices.Claim(p.client); err != nil {
		return err
	}
	p.registry.MustRegister(process.Collector(p.Devices.metrics))
	if _, err := p.Devices.Watched(true); err != nil {
		return errors.Join(err, p.Devices.Close())
	}
	p.supervising.Store(true)
	return nil
}

// isolateChildren lets the next plugin start while work of this one still waits for a device.
func (p *Plugin) isolateChildren(context.Context) error {
	if isolate := p.Tuning.IsolateChildren; isolate != nil {
		isolate(func(err error) {
			p.log.Warn("blocked I/O can keep this process from being replaced: "+
				"run it as root on the host, or in a privileged container with hostPID", "err", err)
		})
	}
	return nil
}

// watchEvents tells a device when its volume has a new primary, and flushes it on request.
// Devices also check the primary themselves, and a snapshot records a missed flush.
func (p *Plugin) watchEvents(ctx context.Context) {
	flusher := p.flusher()
	for ctx.Err() == nil {
		err := apiclient.Watch(ctx, p.client, 0, func(e *metapb.Event) error {
			switch id, err := block.ParseUUID(e.GetVolumeId()); {
			case err != nil:
			case e.GetType() == metadata.PrimaryOpened:
				p.Devices.Manager.Moved(block.VolumeID{UUID: id})
			case e.GetType() == metadata.FlushRequested && e.GetNode() == p.Node:
				flusher.request(ctx, block.VolumeID{UUID: id}, e.GetIndex())
			}
			return nil
		})
		if ctx.Err() == nil && !errors.Is(err, metapb.ErrIndexGone) {
			p.log.Warn("watching metadata events failed; retrying", "err", err)
			wait.Sleep(ctx, apiclient.MaxRetryDelay)
		}
	}
}

func (p *Plugin) dialKube(context.Context) (err error) {
	switch p.kubeAPI, err = kube.Connect(p.Kube.ConfigFile); {
	case err == nil:
		return nil
	case p.Fence:
		return fmt.Errorf("--fence-dead-nodes: %w", err)
	case p.ScaleServers.Enabled():
		return fmt.Errorf("--scale-servers: %w", err)
	}
	return fmt.Errorf("--guard-servers: %w", err)
}

func (p *Plugin) scaleServers(ctx context.Context) {
	s := scaler.Scaler{Target: p.ScaleServers, API: p.kubeAPI, Down: p.serversDown, Log: p.log}
	s.Run(ctx)
}

func (p *Plugin) serversDown(ctx context.Context) (int64, error) {
	ctx, cancel := context.WithTimeout(ctx, metadataProbeTimeout)
	defer cancel()
	status, err := p.client.GetStatus(ctx, &metapb.GetStatusRequest{})
	return status.GetNodes() - status.GetNodesUp(), err
}

func (p *Plugin) fenceNodes(ctx context.Context) {
	fence.New(fence.Config{API: p.kubeAPI, Cluster: p.client, Grace: p.FenceGrace, Log: p.log}).Run(ctx)
}

func (p *Plugin) guardServers(ctx context.Context) {
	g := eviction.Guard{API: p.kubeAPI, Cluster: p.client, Log: p.log, RebootTime: p.RebootTime}
	g.Namespace, g.StatefulSet, _ = strings.Cut(p.GuardServers.String(), "/")
	g.Run(ctx)
}

func (p *Plugin) startCSI(context.Context) error {
	config := driver.Config{Version: p.version.Version, Ready: p.Probe, Observe: observeCalls(p.registry), Log: p.log}
	if Mode(p.Mode).controller() {
		c := controller.New(p.client)
		c.LenientCapacity, c.NFS = p.LenientCapacity, p.NFS
		config.Controller = c
	}
	if Mode(p.Mode).node() {
		config.Node = p.stager
		if shares := p.Devices.shares.Load(); shares != nil {
			config.Node = shares
		}
		if p.unlabelled {
			config.Node = rackless{config.Node}
		}
	}
	p.driver = driver.New(config)
	p.serve(p.driver.Serve, p.listener)
	return nil
}

// serve answers on l in the background. A failure ends the plugin.
func (p *Plugin) serve(serve func(net.Listener) error, l net.Listener) {
	p.serving.Go(func() {
		if err := serve(l); err != nil {
			p.group.Fail(err)
		}
	})
}

func (p *Plugin) stopCSI(ctx context.Context) error {
	if p.NFS && Mode(p.Mode).node() { // the exports need the rest to finish their calls
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, p.Grace/4)
		defer cancel()
	}
	p.driver.Stop(ctx)
	p.serving.Wait()
	return nil
}

// metadataProbeTimeout is how long the metadata service may take for a Probe.
const metadataProbeTimeout = 3 * time.Second

// Probe answers the CSI Probe call. Only a controller requires the metadata service. A node plugin
// keeps devices connected without it, and restarting the plugin would only delay recovery.
func (p *Plugin) Probe(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, metadataProbeTimeout)
	defer cancel()
	if Mode(p.Mode).controller() {
		if _, err := p.client.GetStatus(ctx, &metapb.GetStatusRequest{}); err != nil {
			return err
		}
	}
	if p.Devices != nil {
		_, err := p.Devices.check.await(probeCheckTimeout)
		return err
	}
	return nil
}

// Readiness returns nil once the plugin has started, knows how to connect and, if it registers
// itself, the kubelet has accepted it. A rolling update therefore stops at plugins that cannot
// enroll.
func (p *Plugin) Readiness() error {
	if err := p.Gate.Readiness(); err != nil {
		return err
	}
	if err := p.securityProblem(); err != nil || p.registration == nil {
		return err
	}
	return p.registration.Problem()
}

func (p *Plugin) ready(context.Context) error {
	p.Open()
	attrs := []any{"node", p.Node}
	if p.listener != nil {
		attrs = append(attrs, "endpoint", p.Endpoint)
	}
	if p.httpListener != nil {
		attrs = append(attrs, "http", p.httpListener.Addr().String())
	}
	p.log.Info("ready", attrs...)
	return nil
}

// Run tunes the process and runs a plugin until ctx ends. The config must be complete.
func Run(ctx context.Context, c Config, logTo io.Writer) error {
	var missing []error
	if c.Harden && Mode(c.Mode) != ModeController && c.Tuning.HardenRunner != nil {
		missing = c.Tuning.HardenRunner()
	}
	for {
		p, err := New(c, logTo)
		if err != nil {
			return err
		}
		if len(missing) > 0 {
			p.log.Warn("not protected from memory pressure: devices may fail to reconnect when memory is low", "err", text.JoinErrors(missing))
		}
		// If a step did not stop, it may still be running, and only a new process is safe.
		if err := p.Run(ctx); !errors.Is(err, errLabelled) || errors.Is(err, block.ErrShutdown) {
			return err
		}
	}
}

// New returns a plugin that has not started yet. The config must be complete.
func New(c Config, logTo io.Writer) (*Plugin, error) {
	log, err := c.Logger(logTo)
	if err != nil {
		return nil, err
	}
	p := &Plugin{Config: c, log: log, version: daemon.ReadVersion(c.Version)}
	if p.Machine.HostStopping == nil {
		p.Machine.HostStopping = systemd.Host.Stopping
	}
	if c.FaultInjection {
		p.faultSet = &fault.Set{}
		p.log.Warn("faults can be injected over --http")
	}
	p.group = daemon.NewGroup(p.log, c.Grace, p.steps()...)
	return p, nil
}
