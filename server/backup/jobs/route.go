package jobs

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/client/remote"
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// maxWorkers is how many servers are offered a job before this one runs it.
const maxWorkers = 3

// Dispatch runs a job on a server that has the volume's data and the same repository, or else on
// this one. If a server is lost or the target denies it access, the next one resumes the job.
func (s *Server) Dispatch(ctx context.Context, t Target, job *metapb.BackupJob, send Send) error {
	job.Target = t.Name
	list := workers(s.View(), job, s.Leader())
	if !slices.ContainsFunc(list, func(n *metapb.Node) bool { return n.GetName() == s.Node }) {
		list = append(list, &metapb.Node{Name: s.Node})
	}
	return s.offer(ctx, t.Name, list, send, func(n *metapb.Node) (bool, error) {
		if n.GetName() == s.Node {
			return true, s.execute(ctx, t, job, send)
		}
		return s.relay(ctx, n, job, t.ID(), send)
	})
}

// offer calls run for each server until one has a result. If none has, it returns this server's
// error, which the list must therefore include.
func (s *Server) offer(ctx context.Context, target string, list []*metapb.Node, send Send, run func(*metapb.Node) (started bool, err error)) (own error) {
	for i, n := range list {
		started, err := run(n)
		local := n.GetName() == s.Node
		// Mounts and credentials differ between servers, and opening a target only reads.
		denied := errors.Is(err, block.ErrPermission) || errors.Is(err, block.ErrReadOnly)
		if ctx.Err() != nil || err == nil || started && !denied && (local || !remote.Lost(err)) {
			return err
		}
		if local {
			own = err
		}
		if i == len(list)-1 {
			break
		}
		s.Log.Warn("a server cannot run a backup job; trying another", "node", n.GetName(), "target", target, "err", err)
		if !started {
			continue
		}
		notice := fmt.Sprintf("lost node %q, so another server resumes the job", n.GetName())
		if denied {
			notice = fmt.Sprintf("node %q was denied access, so another server resumes the job: %v", n.GetName(), err)
		}
		if err := send(&metapb.BackupJobUpdate{Notice: notice}); err != nil {
			return err
		}
	}
	return own
}

// relay runs a job on another server. Unless that server has started it, it had no effect there.
func (s *Server) relay(ctx context.Context, n *metapb.Node, job *metapb.BackupJob, repositoryID string, send Send) (started bool, err error) {
	c, err := s.Dial(n.GetMetadataAddress())
	if err != nil {
		return false, err
	}
	defer c.Close()
	job = proto.CloneOf(job)
	job.Relayed, job.RepositoryId = true, repositoryID
	err = remote.Run(ctx, c, job, func(u *metapb.BackupJobUpdate) error {
		started = true
		return send(u)
	})
	return started, err
}

// Probe returns why a server cannot open the known repository of a target.
func (s *Server) Probe(ctx context.Context, n *metapb.Node, target string) error {
	_, err := s.relayOpen(ctx, n, target, &metapb.BackupJob_Open{})
	return err
}

// elsewhereWait bounds the wait for a server that may have just failed.
const elsewhereWait = 10 * time.Second

// elsewhere implements Repositories.Elsewhere.
func (s *Server) elsewhere(ctx context.Context, target string) (node, repositoryID string) {
	v := s.View()
	for _, n := range v.Nodes() {
		if n.GetName() == s.Node || v.Outage(n.GetName()) != nil {
			continue
		}
		ctx, cancel := context.WithTimeout(ctx, elsewhereWait)
		id, err := s.relayOpen(ctx, n, target, &metapb.BackupJob_Open{})
		if cancel(); err == nil {
			return n.GetName(), id
		}
	}
	return "", ""
}

func (s *Server) relayOpen(ctx context.Context, n *metapb.Node, target string, open *metapb.BackupJob_Open) (repositoryID string, _ error) {
	var result remote.Result
	_, err := s.relay(ctx, n, &metapb.BackupJob{Target: target, Kind: &metapb.BackupJob_Open_{Open: open}}, "", result.Add)
	return result.Repository, err
}

// surveyWait is how long a job waits for the status to show its outcome.
const surveyWait = 2 * time.Second

// tellLeader has the leader look into a target whose backups a job has changed, verified or found damaged.
func (s *Server) tellLeader(ctx context.Context, target string, news *metapb.BackupJob_Open) {
	ctx, cancel := context.WithTimeout(ctx, surveyWait)
	defer cancel()
	if leader := s.View().Node(s.Leader()); leader != nil {
		_, _ = s.relayOpen(ctx, leader, target, news) // otherwise its next survey does
	}
}

// workers returns the servers that should run a job, best first. Most jobs that move no volume data have
// none. The view may be stale, which costs only a detour.
func workers(v *metadata.View, job *metapb.BackupJob, leader string) []*metapb.Node {
	var names []string
	switch kind := job.GetKind().(type) {
	case *metapb.BackupJob_Create_:
		names = holders(v, VolumeOf(v, kind.Create.GetVolumeId()))
	case *metapb.BackupJob_Scheduled_:
		names = holders(v, VolumeOf(v, kind.Scheduled.GetSnapshotId()))
	case *metapb.BackupJob_Check_:
		names = holders(v, VolumeOf(v, kind.Check.GetVolumeId()))
	case *metapb.BackupJob_Fill_:
		names = holdersOrAny(v, VolumeOf(v, kind.Fill.GetVolumeId()))
	case *metapb.BackupJob_Restore_:
		names = append(holders(v, v.VolumeByName(kind.Restore.GetName())), spread(v, kind.Restore.GetName(), kind.Restore.GetRacks())...)
	case *metapb.BackupJob_List_:
		if kind.List.GetHistory() != "" { // only the leader has a catalog
			names = []string{leader}
		}
	}
	return available(v, names)
}

// Worker returns the name of the server that will probably move a volume's data, or "" if none is available.
func Worker(v *metadata.View, vol *metapb.Volume) string {
	return cmp.Or(available(v, holdersOrAny(v, vol))...).GetName()
}

func holdersOrAny(v *metadata.View, vol *metapb.Volume) []string {
	return append(holders(v, vol), spread(v, vol.GetName(), []string{vol.GetRack()})...)
}

// available returns the first few of some servers that are up.
func available(v *metadata.View, names []string) (list []*metapb.Node) {
	for _, name := range names {
		n := v.Node(name)
		if n != nil && v.Outage(name) == nil && !slices.Contains(list, n) && len(list) < maxWorkers {
			list = append(list, n)
		}
	}
	return list
}

// VolumeOf returns nil if the id is invalid, or the volume was deleted.
func VolumeOf(v *metadata.View, id string) *metapb.Volume {
	parsed, _ := metapb.ParseVolumeID("volume id", id)
	return v.Volume(parsed)
}

// holders names the primary of a volume or snapshot, and then the nodes with in-sync replicas. A
// snapshot that was never opened has no primary, so its source's comes first if it has a replica.
func holders(v *metadata.View, vol *metapb.Volume) (names []string) {
	id, _ := metapb.ParseVolumeID("volume id", vol.GetId())
	for _, disk := range v.Disks() {
		if disk.GetState() != metapb.Disk_FAILED && slices.ContainsFunc(v.ReplicaRecords(id), func(m *metapb.Replica) bool {
			return m.GetDiskId() == disk.GetId() && m.GetState() == metapb.Replica_IN
		}) {
			names = append(names, disk.GetNode())
		}
	}
	source, _ := metapb.ParseVolumeID("volume id", vol.GetSource().GetVolumeId())
	if node := v.Grant(source).GetNode(); vol.GetSnapshot() && slices.Contains(names, node) {
		names = slices.Insert(names, 0, node)
	}
	return slices.Insert(names, 0, v.Grant(id).GetNode())
}

// spread names the nodes that could hold a new volume, in an order that depends on its name. So
// many restores use many servers.
func spread(v *metadata.View, volume string, racks []string) (names []string) {
	anywhere := len(racks) == 0 || racks[0] == ""
	for _, disk := range v.Disks() {
		n := v.Node(disk.GetNode())
		if n != nil && disk.GetState() == metapb.Disk_ONLINE && !n.GetCordoned() && (anywhere || slices.Contains(racks, n.GetRack())) {
			names = append(names, n.GetName())
		}
	}
	slices.Sort(names)
	names = slices.Compact(names)
	first := crc32.ChecksumIEEE([]byte(volume)) % uint32(max(len(names), 1))
	return slices.Concat(names[first:], names[:first])
}
