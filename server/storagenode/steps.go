package storagenode

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"runtime/debug"
	"slices"
	"strconv"
	"syscall"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/budget"
	"github.com/gabion-storage/gabion/internal/daemon"
	"github.com/gabion-storage/gabion/internal/mtu"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/units"
	"github.com/gabion-storage/gabion/nbd"
	"github.com/gabion-storage/gabion/nbd/relay"
	"github.com/gabion-storage/gabion/raft/apiclient"
	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/placement"
	"github.com/gabion-storage/gabion/raft/security/trust"
	"github.com/gabion-storage/gabion/raft/service"
	"github.com/gabion-storage/gabion/server/image"
	"github.com/gabion-storage/gabion/server/primary"
	"github.com/gabion-storage/gabion/server/primary/core"
	"github.com/gabion-storage/gabion/server/replica"
	"github.com/gabion-storage/gabion/server/replica/link"
	"github.com/gabion-storage/gabion/server/storagenode/adapt"
	"github.com/gabion-storage/gabion/server/storagenode/copyorder"
)

// This file implements the steps that Server.steps lists.

func (s *Server) lockData(context.Context) (err error) {
	if err := os.MkdirAll(s.Data, 0o700); err != nil {
		return fmt.Errorf("%w: --data %s: %w", block.ErrUnavailable, s.Data, err)
	}
	s.unlock, err = daemon.LockDir(s.Data)
	return err
}

func (s *Server) unlockData(context.Context) error { return s.unlock() }

// listeners are bound early and served late.
type listeners struct{ metadata, replica, nbd, http, socket, local net.Listener }

func (s *Server) listen(context.Context) (err error) {
	defer func() {
		if err != nil {
			_ = s.closeListeners(context.Background())
		}
	}()
	for _, l := range []struct {
		to   *net.Listener
		port int
		flag string
	}{
		{&s.listeners.metadata, s.Ports.Metadata, "--metadata-port"},
		{&s.listeners.replica, s.Ports.Replica, "--replica-port"},
		{&s.listeners.nbd, s.Ports.NBD, "--nbd-port"},
		{&s.listeners.http, s.Ports.HTTP, "--http-port"},
	} {
		if *l.to, err = daemon.ListenTCP(s.Listen, l.port, l.flag); err != nil {
			return err
		}
	}
	mtu.Limit(s.listeners.metadata) // an MTU mismatch must not stop the service that reports it
	if s.listeners.local, err = trust.ListenLocal(s.listeners.metadata); err != nil {
		s.log.Warn("the CLI on this machine cannot find this server's credentials, and needs --credentials", "err", err)
	}
	// Consensus binds its own port later. This trial bind reports a conflict before any write.
	raft, err := daemon.ListenTCP(s.Listen, s.Ports.Raft, "--raft-port")
	if err != nil {
		return err
	}
	if err := raft.Close(); err != nil || s.NBDSocket == "" {
		return err
	}
	s.listeners.socket, err = daemon.ListenUnix(s.NBDSocket, "--nbd-socket")
	if errors.Is(err, syscall.ENOSPC) && within(s.NBDSocket, s.Data) {
		s.log.Error("--data is full; serving NBD only over TCP until the next start", "err", err)
		s.NBDSocket, err = "", nil
	}
	return err
}

func (s *Server) closeListeners(context.Context) error {
	l := s.listeners
	return process.CloseAll(l.metadata, l.replica, l.nbd, l.http, l.socket, l.local)
}

func (s *Server) startHTTP(context.Context) error {
	s.WaitFor("it is starting")
	s.registry = daemon.NewRegistry(s.version)
	s.http = daemon.NewHTTP(daemon.HTTPConfig{Metrics: s.registry, Ready: s.Readiness, Faults: s.Faults, OpenProfiles: s.Faults != nil, Log: s.log})
	s.http.Start(s.listeners.http, s.group.Fail)
	return nil
}

func (s *Server) stopHTTP(ctx context.Context) error { return s.http.Stop(ctx) }

func (s *Server) startConsensus(context.Context) (err error) {
	config := consensus.Config{
		Dir: s.raftDir(), Node: s.Node, Bootstrap: s.Bootstrap,
		Listen:    net.JoinHostPort(s.Listen, strconv.Itoa(s.Ports.Raft)),
		Advertise: net.JoinHostPort(s.Advertise, strconv.Itoa(s.Ports.Raft)),
		Machine:   s.machine, Guard: s.guards[trust.Raft], Log: s.log,
	}
	if s.Ports.Raft == 0 {
		config.Advertise = ""
	}
	if s.origin == consensus.Blank && !s.joining() {
		config.Cluster = block.ClusterID{UUID: block.NewUUID()}
	}
	if s.consensus, err = consensus.Open(config); errors.Is(err, syscall.ENOSPC) {
		return fmt.Errorf("--data %s is full: free space on its file system: %w", s.Data, err)
	} else if err != nil {
		return err
	}
	s.cluster = s.consensus.Cluster()
	s.registry.MustRegister(process.Collector(s.raftMetrics, s.claimMetrics, s.revertMetrics), scrubMetrics(s.volumesIfLeader))
	return nil
}

func (s *Server) stopConsensus(context.Context) error { return s.consensus.Close() }

// watchConsensus stops the server if it cannot apply a committed entry, because its state would
// diverge from the cluster's.
func (s *Server) watchConsensus(ctx context.Context) {
	select {
	case <-s.consensus.Failed():
		s.group.Fail(s.consensus.Err())
	case <-ctx.Done():
	}
}

func (s *Server) startService(ctx context.Context) (err error) {
	s.jobs, s.surveyor = s.newBackupJobs(), s.newSurveyor()
	s.service = service.New(service.Config{
		Consensus: s.consensus, Machine: s.machine, Process: s.process.String(), Log: s.log, Faults: s.Faults,
		ExtentSize: s.ExtentSize, DefaultReplicas: s.DefaultReplicas, HandOver: s.handOverOnRequest, RebuildAfter: s.RebuildAfter,
		LocalityAfter:    s.LocalityAfter,
		Started:          s.started,
		ChangeDisk:       s.changeDisk,
		DiffImages:       s.diffImages,
		ListImages:       s.listImages,
		RunBackupJob:     s.jobs.Serve,
		BackupPolicies:   s.declaredPolicies,
		BackupFindings:   s.surveyor.Findings,
		HandOverIfSmooth: s.handOverIfQuick,
		ScrubInterval:    s.ScrubInterval, CorruptionLimit: int(s.CorruptionLimit),
		Overcommit: s.OvercommitLimit, UpdateOvercommit: true,
		DeleteRetention: s.deleteRetention(), InitialDeleteRetention: units.Day,

		Guard: s.guards[trust.Metadata], Authenticator: s.trust, Authority: authority{s.trust, s.Node, s.guards}, TokenReviewer: s.tokenReviewer(),
	})
	s.serve(func() error { return s.service.Serve(s.listeners.metadata) })
	if s.client, err = s.dial(s.ownAddress()); err != nil {
		return errors.Join(err, s.stopService(ctx))
	}
	if err := s.awaitCluster(ctx); err != nil {
		return errors.Join(err, s.stopService(ctx))
	}
	s.geometry = s.machine.View().Geometry()
	return nil
}

// serve runs a listener's loop in the background. Its failure stops the server.
func (s *Server) serve(loop func() error) {
	s.serving.Go(func() {
		if err := loop(); err != nil {
			s.group.Fail(err)
		}
	})
}

// ownAddress returns the address at which this server reaches its own metadata API.
func (s *Server) ownAddress() string {
	own := *s.listeners.metadata.Addr().(*net.TCPAddr)
	if own.IP.IsUnspecified() {
		own.IP = net.IPv4(127, 0, 0, 1)
	}
	return own.String()
}

// leaderWarningDelay is how long startup waits for a leader before it logs a warning.
const leaderWarningDelay = 10 * time.Second

// awaitCluster waits until the metadata service has a leader and the cluster is initialized.
func (s *Server) awaitCluster(ctx context.Context) error {
	waits := "no Raft leader has contacted this server at " + s.consensus.Address() + " yet"
	s.WaitFor(waits)
	late := time.AfterFunc(leaderWarningDelay, func() {
		s.log.Warn(waits + ": a quorum of voters must be running and able to reach that address; check --listen, --advertise and the firewall. " +
			"If the cluster was rebuilt with `gabion metadata recover`, move raft/ out of --data and join again")
	})
	defer late.Stop()
	return apiclient.Retry(ctx, func() error {
		call, cancel := context.WithTimeout(ctx, apiclient.ContactTimeout)
		defer cancel()
		r, err := s.client.ListNodes(call, &metapb.ListNodesRequest{}) // linearizable; fails until initialization
		if err == nil {
			err = s.findOwnNode(call, r.GetNodes())
		}
		if apiclient.Transient(err) && ctx.Err() == nil {
			if refusal := s.exchangeAddresses(ctx); refusal != nil {
				return refusal
			}
			if refusal := s.rejoinIfRemoved(ctx); refusal != nil {
				return refusal
			}
		}
		return err
	})
}

func (s *Server) stopService(ctx context.Context) error {
	var err error
	if s.client != nil {
		err = s.client.Close()
	}
	s.service.Stop(ctx)
	s.serving.Wait()
	return err
}

func (s *Server) openDisks(ctx context.Context) (err error) {
	s.WaitFor("opening disks")
	registry := adapt.LocalRegistry{Registry: s.metadata(), View: s.machine.View}
	s.store, err = replica.Open(replica.Config{
		FS: s.fs, Paths: s.Disks, StateDir: s.Data, Cluster: s.cluster, Epoch: s.epoch, Geometry: s.geometry,
		Mode: s.ImageMode(), Boot: s.boot, Process: s.process, Registry: registry, Log: s.log, Fault: s.Faults,
		Describe: describer(s.machine.View), ChecksumCache: s.ChecksumCache,
		Preallocation: preallocationRegistry{s}, UnshareBelow: preallocationRegistry{s}.unshareBelow,
		Changed: func(id block.DiskID) {
			if s.manager == nil { // from reopenFormerDisks
				return
			}
			s.registrar.reportNow()
			s.replicaServer.DiskChanged(id)
			s.manager.DiskChanged(id)
		},
		Space:  func() { s.registrar.reportNow(); s.manager.SpaceChanged() },
		Filled: func() { s.registrar.reportNow() }, HighWater: placement.HighWater,
		MayFormat: s.checkMount, TypeOf: s.diskType,
		Relatives: func(id block.VolumeID) []block.VolumeID { return s.machine.View().Relatives(id) },
		Damaged:   s.reportDamagedSnapshots, ImageDamaged: s.reportDamagedReplica,
		Snapshots: registry,
	})
	if err != nil {
		return err
	}
	if err := s.awaitUsableDisk(ctx); err != nil {
		return errors.Join(err, s.store.Close())
	}
	s.registry.MustRegister(process.Collector(s.diskMetrics), integrityMetrics(s.store.Reports))
	s.registrar = &registrar{
		client: s.client, node: s.describe(s.consensus.Address(), s.consensus.Directory()), cluster: s.cluster, log: s.log, changed: make(chan struct{}, 1),
		disks: s.diskReports, locations: s.changedLocations, settings: s.settings(),
	}
	s.WaitFor("registering with the metadata service")
	return nil
}

func (s *Server) closeDisks(context.Context) error { return s.store.Close() }

// describe returns this node's registration, given its Raft address and data directory id.
func (s *Server) describe(raft string, directory block.UUID) *metapb.Node {
	return &metapb.Node{
		Name: s.Node, Rack: s.Rack, Process: s.process.String(), Version: s.version.Version, FeatureLevel: metadata.Level,
		MetadataAddress: s.advertised(s.listeners.metadata), RaftAddress: raft, Directory: directory.String(),
		ReplicaAddress: s.advertised(s.listeners.replica),
		NbdAddress:     s.advertised(s.listeners.nbd), NbdSocket: s.NBDSocket,
	}
}

// metadata adapts the metadata API for this server's disks and volumes.
func (s *Server) metadata() adapt.Metadata {
	return adapt.Metadata{API: s.client, Node: s.Node, Process: s.process}
}

// newBudget returns the memory for requests in flight: half of GOMEMLIMIT, within the budget's range.
func newBudget() *budget.Budget {
	return budget.New(min(max(debug.SetMemoryLimit(-1)/2, budget.Minimum), budget.Default))
}

// startReplicaServer serves the local replicas to primaries on other nodes.
func (s *Server) startReplicaServer(context.Context) error {
	s.dialer.TLS = s.trust.Policy(trust.Replica)
	s.replicaServer = link.New(link.Config{
		Cluster: s.cluster.InEpoch(s.epoch), Guard: s.guards[trust.Replica], Open: localReplicaOpener(s.store), Log: s.log, Fault: s.Faults, Budget: s.budget,
	})
	s.serve(func() error { return s.replicaServer.Serve(context.Background(), s.listeners.replica) })
	return nil
}

func (s *Server) stopReplicaServer(ctx context.Context) error { return s.replicaServer.Shutdown(ctx) }

func (s *Server) startVolumes(context.Context) (err error) {
	s.WaitFor("opening volumes")
	s.order = copyorder.New(s.machine.View)
	s.manager, err = primary.New(primary.Config{
		Metadata: s.metadata(), Geometry: s.geometry, Node: s.Node, Log: s.log, Fault: s.Faults,
		Replicas: replicaConnector{
			node: s.Node, cluster: s.cluster.InEpoch(s.epoch), store: s.store, dialer: &s.dialer,
			view: s.machine.View, ports: &s.registrar.ports, order: s.order,
		},
	})
	if err != nil {
		return err
	}
	s.registry.MustRegister(process.Collector(s.volumeMetrics, s.rebalanceMetrics, s.censusMetrics, s.linkMetrics, s.latencyMetrics), &s.traffic)
	s.registrar.busy, s.registrar.slowness = s.manager.BusyDisks, s.slowness
	s.registrar.traffic = &trafficMeter{table: &s.traffic, sampled: time.Now()}
	s.registrar.readiness = s.Readiness
	host := newHostChecker(&s.Config, s.store.Reports, s.log)
	tracker := &conditionTracker{disks: s.store.Reports, volumes: s.manager.Status}
	s.registrar.conditions = func() []*metapb.Condition {
		return slices.Concat(s.epochConditions(), s.backupConditions(), s.tlsConditions(), s.bootstrapFlagConditions(), host.conditions(), s.deviceConditions(), tracker.current())
	}
	s.follower = &follower{
		client: s.client, node: s.Node, view: s.machine.View, log: s.log,
		changed: s.manager.Changed, deleted: s.traffic.Forget, collect: s.store.Collect,
		examine: s.manager.Examine, check: s.manager.CheckReplicas, tracks: s.manager.Tracks, tracked: s.trackedVolumes,
		granted: func(disk string) []block.VolumeID { return s.machine.View().Granted(s.Node, disk) },
	}
	return nil
}

func (s *Server) resigner() *resigner {
	return &resigner{client: s.client, volumes: s.manager.Status, remoteReplicas: s.remoteReplicas, impaired: s.impairedVolumes, log: s.log, node: s.Node}
}

// remoteReplicas returns a volume's replicas on other nodes.
func (s *Server) remoteReplicas(v core.VolumeStatus) []core.MemberStatus {
	view := s.machine.View()
	return slices.DeleteFunc(v.Members, func(m core.MemberStatus) bool { return view.Disk(m.Disk).GetNode() == s.Node })
}

// trackedVolumes returns the volumes that are open here or still have traffic counters.
func (s *Server) trackedVolumes() []block.VolumeID {
	ids := s.traffic.Volumes()
	for _, v := range s.manager.Status() {
		ids = append(ids, v.ID)
	}
	return ids
}

func (s *Server) stopVolumes(ctx context.Context) error { return s.manager.Close(ctx) }

func (s *Server) startNBD(context.Context) (err error) {
	var exports nbd.Exports = s.manager
	if !s.AllowLocalDevices && s.ImageMode() != image.Direct {
		exports = localDeviceGuard{exports, s.store.Reports, &s.localDevices}
	}
	exports = watchedExports{relay.NewWithTLS(exports, s.primaryAddress, s.trust.Policy(trust.Relay)), &s.stalls, s.relaysUnlimited}
	exports = countedExports{s.guardOwners(exports), &s.traffic}
	config := nbd.Config{Exports: exports, Log: s.log, Fault: s.Faults, Guard: s.guards[trust.NBD], RelayGuard: s.guards[trust.Relay], Budget: s.budget}
	if s.nbd, err = nbd.New(config); err != nil {
		return err
	}
	s.registry.MustRegister(process.Collector(s.nbdMetrics, s.budgetMetrics))
	for _, l := range []net.Listener{s.listeners.nbd, s.listeners.socket} {
		if l != nil {
			s.serve(func() error { return s.nbd.Serve(context.Background(), l) })
		}
	}
	return nil
}

// stopNBD completes in-flight requests and closes every connection.
func (s *Server) stopNBD(ctx context.Context) error {
	s.Faults.Clear("") // a request blocked by an injected fault would never complete
	return s.nbd.Shutdown(ctx)
}

func (s *Server) ready(context.Context) error {
	s.Open()
	close(s.started)
	s.registrar.reportNow()
	s.log.Info("ready", "node", s.Node, "cluster_id", s.cluster.String(), "metadata", s.listeners.metadata.Addr().String(),
		"nbd", s.listeners.nbd.Addr().String(), "socket", s.NBDSocket, "http", s.listeners.http.Addr().String())
	return nil
}
