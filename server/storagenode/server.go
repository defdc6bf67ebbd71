package storagenode

import (
	"context"
	"io"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/budget"
	"github.com/gabion-storage/gabion/internal/daemon"
	"github.com/gabion-storage/gabion/internal/fault"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/nbd"
	"github.com/gabion-storage/gabion/nbd/relay"
	"github.com/gabion-storage/gabion/raft/service"
	"github.com/gabion-storage/gabion/server/backup/jobs"
	"github.com/gabion-storage/gabion/server/backup/schedule"
	"github.com/gabion-storage/gabion/server/primary"
	"github.com/gabion-storage/gabion/server/replica/link"
	"github.com/gabion-storage/gabion/server/storagenode/copyorder"
	"github.com/gabion-storage/gabion/server/vfs"
)

// Run tunes the process and runs a server until ctx ends. The config must be complete.
func Run(ctx context.Context, c Config, logTo io.Writer) error {
	var slow error
	if c.Tuning.StayAwake != nil {
		slow = c.Tuning.StayAwake()
	}
	var missing []error
	if c.Harden && c.Tuning.Harden != nil {
		missing = c.Tuning.Harden()
	}
	s, err := New(c, logTo)
	if err != nil {
		return err
	}
	if slow != nil {
		s.log.Warn("cannot tune the Go runtime: about a quarter of the CPU time of a write is wasted", "err", slow)
	}
	if len(missing) > 0 {
		s.log.Warn("not protected from memory pressure: do not attach volumes as devices on this host", "err", text.JoinErrors(missing))
	}
	return s.Run(ctx)
}

// Server is one server process. It starts its parts in order, and serves volumes with them. Each
// part uses only those listed before it. A field is set by the step that starts its component, and
// is used only by later steps.
type Server struct {
	environment
	identity identity
	control  controlPlane
	disks    diskSet

	started  chan struct{}   // closed by ready
	stopping <-chan struct{} // closed when the server is told to stop

	budget        *budget.Budget // the memory of requests on links and NBD connections
	replicaServer *link.Server   // serves local replicas to remote primaries
	dialer        link.Dialer    // connects to remote replicas
	order         *copyorder.Order
	manager       *primary.Manager
	follower      *follower
	locating      chan struct{} // bounds the concurrent calls of askPrimary
	relay         *relay.Exports
	nbd           *nbd.Server
	jobs          *jobs.Server
	surveyor      *schedule.Surveyor

	registrar  *registrar
	unlabelled bool // started without its optional rack label
	traffic    daemon.TrafficTable
	stalls     stallWatch
	paths      pathWatch
}

// steps lists the server's components in startup order. They stop in reverse order. Checks that can
// refuse to start come before any step that writes.
func (s *Server) steps() []daemon.Step {
	return []daemon.Step{
		// Even the lock is a write, and a bound port would make another starting server wait.
		{Name: "upgrade check", Start: s.checkUpgrade},
		// The lock excludes a second server, even while the first is suspended (H39).
		{Name: "data directory", Start: s.lockData, Stop: s.unlockData},
		{Name: "identity check", Start: s.identity.readOrigin},
		{Name: "TLS check", Start: s.identity.loadTLS},
		// Detect a port in use before writing anything. Early clients wait.
		{Name: "listeners", Start: s.listen, Stop: s.closeListeners},
		// Health checks are answered throughout startup and shutdown.
		{Name: "http", Start: s.startHTTP, Stop: s.stopHTTP},
		{Name: "Kubernetes client", Start: s.identity.connectKube, Stop: s.identity.closeKube},
		// The data check reads the disks, so this step precedes it although it formats blank devices.
		{Name: "block devices", Start: s.disks.prepareDevices},
		{Name: "data check", Start: s.identity.checkData},
		// A new cluster's TLS state is stored before its Raft log exists, so a crash cannot lose it.
		{Name: "TLS", Start: s.identity.startTLS, Stop: s.identity.stopTLS},
		daemon.Loop("TLS watch", s.identity.followTLS),
		daemon.Loop("local CLI", s.identity.serveLocalCLI),
		{Name: "rack", Start: s.findRack},
		// A joining server registers before it listens for Raft: see identity.joining.
		{Name: "join", Start: s.identity.joinCluster},
		{Name: "directory check", Start: s.identity.checkNotRetired},
		{Name: "consensus", Start: s.control.startConsensus, Stop: s.control.stopConsensus},
		daemon.Loop("consensus watch", s.control.watchConsensus),
		daemon.Loop("epoch watch", s.control.watchEpoch),
		daemon.Loop("TLS catch-up", s.control.catchUpTLS),
		daemon.Loop("trust publication", s.identity.publishTrust),
		{Name: "metadata service", Start: s.startService, Stop: s.control.stopService},
		{Name: "second upgrade check", Start: s.identity.recheckUpgrade},
		{Name: "feature level check", Start: s.control.checkLeaderLevel},
		{Name: "disks", Start: s.openDisks, Stop: s.disks.closeDisks},
		{Name: "former disks", Start: s.disks.reopenFormerDisks},
		// Remote primaries keep using local replicas while this server's volumes close.
		{Name: "replica service", Start: s.startReplicaServer, Stop: s.stopReplicaServer},
		// Grants require a registered node, and allocation requires registered disks.
		{Name: "registration", Start: func(ctx context.Context) error { return s.registrar.register(ctx) }},
		{Name: "level file", Start: s.createLevelFile},
		// Closing a volume needs the metadata service (to confirm a detach) and the disks (to
		// sync).
		{Name: "volumes", Start: s.startVolumes, Stop: s.stopVolumes},
		daemon.Loop("disk watch", func(ctx context.Context) { _ = s.disks.store.Run(ctx) }),
		daemon.Loop("device watch", s.disks.followDevices),
		daemon.Loop("disk removal", s.disks.followRemovals),
		{Name: "last heartbeat", Stop: s.announceStop},
		daemon.Loop("heartbeats", func(ctx context.Context) { s.registrar.run(ctx) }),
		daemon.Loop("rack watch", s.awaitRack),
		daemon.Loop("freeze watch", func(ctx context.Context) { s.registrar.freezes.run(ctx) }),
		daemon.Loop("replica port watch", s.watchReplicaPorts),
		daemon.Loop("metadata watch", s.followOwnState),
		daemon.Loop("leader watch", s.followLeader),
		daemon.Loop("recheck", s.recheckRestartedDisks),
		daemon.Loop("copy order", func(ctx context.Context) { s.order.Run(ctx) }),
		daemon.Loop("resignation", func(ctx context.Context) { s.resigner().run(ctx) }),
		{Name: "nbd", Start: s.startNBD, Stop: s.stopNBD},
		daemon.Loop("path watch", s.watchPaths),
		{Name: "handover", Stop: s.handOverAll},
		// Jobs need this server's NBD port and metadata service to detach.
		{Name: "backup jobs", Stop: s.stopBackupJobs},
		daemon.Loop("backups", s.runBackups),
		// Readiness fails first, so that new clients go elsewhere before connections close.
		{Name: "readiness", Start: s.ready, Stop: s.Stopping},
	}
}

// New returns a server that has not started yet. The config must be complete.
func New(c Config, logTo io.Writer) (*Server, error) {
	log, err := c.Logger(logTo)
	if err != nil {
		return nil, err
	}
	boot, err := bootID()
	if err != nil {
		return nil, err
	}
	s := &Server{
		environment: environment{
			Config: c, log: log, version: daemon.ReadVersion(c.Version),
			process: block.NewUUID(), boot: boot, fs: vfs.OS{}, machine: service.NewMachine(),
		},
		locating: make(chan struct{}, maxLocating), started: make(chan struct{}), budget: newBudget(),
	}
	s.identity.environment = &s.environment
	s.control = controlPlane{environment: &s.environment, identity: &s.identity}
	s.disks = diskSet{environment: &s.environment, identity: &s.identity, control: &s.control}
	if c.FaultInjection {
		s.Faults = &fault.Set{}
	}
	s.group = daemon.NewGroup(s.log, c.Grace, s.steps()...)
	return s, nil
}

// Run serves until ctx ends or something fails.
func (s *Server) Run(ctx context.Context) error {
	s.log.Info("starting", "node", s.Node, "version", s.version.Version, "process", s.process.String(), "data", s.Data, "disks", len(s.Disks))
	if s.Faults != nil {
		s.log.Warn("faults can be injected over the HTTP port")
	}
	for _, problem := range s.ineffectiveFlags() {
		s.log.Warn("ignoring a flag", "err", problem)
	}
	s.stopping = ctx.Done()
	err := s.group.Run(ctx)
	if s.Readmit && isRetired(err) {
		err = s.identity.setRetiredAside()
	}
	if err != nil {
		s.log.Error("exiting after a failure", "node", s.Node, "err", err)
		return err
	}
	s.log.Info("shut down cleanly", "node", s.Node)
	return nil
}
