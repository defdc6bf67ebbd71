package storagenode

import (
	"cmp"
	"context"
	"errors"
	"net"
	"path/filepath"
	"runtime/debug"
	"slices"

	"github.com/gabion-storage/gabion/csi/kube/racklabel"
	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/budget"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/units"
	"github.com/gabion-storage/gabion/nbd"
	"github.com/gabion-storage/gabion/nbd/relay"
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

// This file has the steps that connect several parts of a server.

// startService gives the metadata service its calls into the other parts.
func (s *Server) startService(ctx context.Context) error {
	s.jobs = s.newBackupJobs()
	s.surveyor = s.newSurveyor()
	return s.control.startService(ctx, service.Config{
		Consensus: s.control.consensus, Machine: s.machine, Process: s.process.String(), Log: s.log, Faults: s.Faults,
		ExtentSize: s.ExtentSize, DefaultReplicas: s.DefaultReplicas, HandOver: s.handOverOnRequest, RebuildAfter: s.RebuildAfter,
		LocalityAfter:    s.LocalityAfter,
		Started:          s.started,
		ChangeDisk:       s.disks.changeDisk,
		DiffImages:       s.disks.diffImages,
		ListImages:       s.disks.listImages,
		RunBackupJob:     s.jobs.Serve,
		BackupPolicies:   s.declaredPolicies,
		Surveys:          s.surveyor.Surveys,
		HandOverIfSmooth: s.handOverIfQuick,
		ScrubInterval:    s.ScrubInterval, CorruptionLimit: int(s.CorruptionLimit),
		Overcommit:      s.OvercommitLimit,
		DeleteRetention: s.deleteRetention(), InitialDeleteRetention: units.Day,

		Guard: s.identity.guards[trust.Metadata], Authenticator: s.identity.trust,
		Authority: authority{s.identity.trust, s.Node, s.identity.guards}, TokenReviewer: s.identity.tokenReviewer(),
	})
}

func (s *Server) openDisks(ctx context.Context) (err error) {
	s.WaitFor("opening disks")
	registry := adapt.LocalRegistry{Registry: s.control.metadata(), View: s.machine.View}
	s.disks.store, err = replica.Open(replica.Config{
		FS: s.fs, Paths: s.Disks, StateDir: s.Data, Cluster: s.identity.cluster, Epoch: s.identity.epoch, Geometry: s.control.geometry,
		Mode: s.ImageMode(), Boot: s.boot, Process: s.process, Registry: registry, Log: s.log, Fault: s.Faults,
		Describe: s.describeImage, ChecksumCache: s.ChecksumCache,
		Preallocation: preallocationRegistry{&s.environment}, UnshareBelow: preallocationRegistry{&s.environment}.unshareBelow,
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
		MayFormat: s.disks.checkMount, TypeOf: s.diskType,
		Relatives: func(id block.VolumeID) []block.VolumeID { return s.machine.View().Relatives(id) },
		Damaged:   s.control.reportDamagedSnapshots, ImageDamaged: s.control.reportDamagedReplica,
		Lineage: registry.Lineage,
	})
	if err != nil {
		return err
	}
	if err := s.disks.awaitUsableDisk(ctx); err != nil {
		return errors.Join(err, s.disks.store.Close())
	}
	s.registry.MustRegister(process.Collector(s.disks.diskMetrics))
	s.registrar = &registrar{
		client: s.control.client, node: s.control.ownNode(),
		cluster: s.identity.cluster, log: s.log, changed: make(chan struct{}, 1),
		disks: s.disks.diskReports, locations: s.disks.changedLocations, settings: s.settings(),
	}
	s.WaitFor("registering with the metadata service")
	return nil
}

// newBudget returns the memory for requests in flight: half of GOMEMLIMIT, within the budget's range.
func newBudget() *budget.Budget {
	return budget.New(min(max(debug.SetMemoryLimit(-1)/2, budget.Minimum), budget.Default))
}

// startReplicaServer serves the local replicas to primaries on other nodes.
func (s *Server) startReplicaServer(context.Context) error {
	s.dialer.TLS = s.identity.trust.Policy(trust.Replica)
	s.replicaServer = link.New(link.Config{
		Cluster: s.identity.cluster.InEpoch(s.identity.epoch), Guard: s.identity.guards[trust.Replica],
		Open: s.disks.openForRemote, Log: s.log, Fault: s.Faults, Budget: s.budget,
	})
	s.serve(func() error { return s.replicaServer.Serve(context.Background(), s.listeners.replica) })
	return nil
}

func (s *Server) stopReplicaServer(ctx context.Context) error { return s.replicaServer.Shutdown(ctx) }

func (s *Server) startVolumes(context.Context) (err error) {
	s.WaitFor("opening volumes")
	s.order = copyorder.New(s.machine.View)
	s.manager, err = primary.New(primary.Config{
		Metadata: s.control.metadata(), Geometry: s.control.geometry, Node: s.Node, Log: s.log, Fault: s.Faults,
		OpenBackup: func(ctx context.Context, id block.VolumeID) primary.Backup { return s.jobs.OpenBackup(ctx, id) },
		Replicas:   replicaConnector{s},
	})
	if err != nil {
		return err
	}
	s.registry.MustRegister(process.Collector(s.volumeMetrics, s.control.rebalanceMetrics, s.control.censusMetrics, s.linkMetrics, s.latencyMetrics), &s.traffic)
	s.registrar.details = s.heartbeatDetails()
	s.follower = &follower{
		client: s.control.client, node: s.Node, view: s.machine.View, log: s.log,
		changed: s.manager.Changed, deleted: s.traffic.Forget, collect: s.disks.store.Collect,
		examine: s.manager.Examine, check: s.manager.CheckReplicas, tracks: s.manager.Tracks, tracked: s.trackedVolumes,
		granted: func(disk string) []block.VolumeID { return s.machine.View().Granted(s.Node, disk) },
	}
	return nil
}

func (s *Server) resigner() *resigner {
	return &resigner{client: s.control.client, volumes: s.manager.Status, remoteReplicas: s.remoteReplicas, impaired: s.impairedVolumes, log: s.log, node: s.Node}
}

// remoteReplicas returns a volume's replicas on other nodes.
func (s *Server) remoteReplicas(v core.VolumeStatus) []core.ReplicaStatus {
	view := s.machine.View()
	return slices.DeleteFunc(v.Replicas, func(m core.ReplicaStatus) bool { return view.Disk(m.Disk).GetNode() == s.Node })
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
		exports = localDeviceGuard{exports, s.disks.store.Reports, &s.disks.localDevices}
	}
	s.relay = relay.New(exports, s.primaryAddress, s.identity.trust.Policy(trust.Relay))
	exports = watchedExports{s.relay, &s.stalls, s.relaysUnlimited}
	exports = watchedExports{exports, &s.paths.stalls, s.relays}
	config := nbd.Config{
		Exports: exports, Authorize: s.ownerGuard().check, Observe: s.observe, Log: s.log, Fault: s.Faults, Budget: s.budget,
		Guard: s.identity.guards[trust.NBD], RelayGuard: s.identity.guards[trust.Relay],
	}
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
	s.log.Info("ready", "node", s.Node, "cluster_id", s.identity.cluster.String(), "metadata", s.listeners.metadata.Addr().String(),
		"nbd", s.listeners.nbd.Addr().String(), "socket", s.NBDSocket, "http", s.listeners.http.Addr().String())
	return nil
}

// rackChangeAdvice is the advice logged when the rack of a server has changed.
const rackChangeAdvice = "its replicas now belong to the new rack; check their placement with `gabion status`"

func (s *Server) rackFinder() *racklabel.Finder {
	return &racklabel.Finder{
		Options: s.Kube, Node: s.KubeNode, CacheFile: filepath.Join(s.Data, "rack"), ChangeAdvice: rackChangeAdvice, WaitFor: s.WaitFor, Log: s.log,
	}
}

// findRack reads the label of the Node object that names this server's rack. If an optional label
// is missing, --rack applies.
func (s *Server) findRack(ctx context.Context) error {
	if s.Kube.RackLabel == "" {
		return nil
	}
	rack, err := s.rackFinder().Find(ctx)
	s.Rack, s.unlabelled = cmp.Or(rack, s.Rack), rack == ""
	return err
}

// awaitRack moves a server that started without a rack label to its rack, without a restart.
func (s *Server) awaitRack(ctx context.Context) {
	if !s.unlabelled {
		return
	}
	rack := s.rackFinder().Await(ctx)
	if rack == "" {
		return
	}
	s.registrar.rack.Store(&rack)
	if err := s.registrar.register(ctx); err != nil && ctx.Err() == nil {
		s.log.Error("cannot register the new rack; it applies at the next start", "node", s.Node, "err", err)
	}
}
