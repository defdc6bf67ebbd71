package core

import (
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
)

// VolumeStatus describes one open volume, for metrics and status output.
type VolumeStatus struct {
	ID         block.VolumeID
	Name       string
	Size       int64
	Generation block.Generation
	CacheEpoch block.CacheEpoch
	// Problem describes what is wrong, and is empty for a healthy volume. Remedy says what to do.
	Problem, Remedy string
	// Degraded means that clients are served despite the problem.
	Degraded bool
	// Hung means that a local disk is unresponsive. Another server could serve the volume without
	// it.
	Hung bool

	Sessions    int // open connections
	InFlight    int // requests sent to replicas
	Queued      int // waiting for a conflicting request
	Blocked     int // waiting for a replica
	Allocations int // waiting for allocation
	Space       int // waiting for space
	Syncing     int // waiting for a sync

	Throttled int // waiting for a rate limit
	Yielding  int // waiting until fewer requests are in flight
	Limits    block.Limits
	// ThrottledTime is how long at least one request was throttled since the volume was opened.
	ThrottledTime time.Duration
	// Overruns counts the requests that started beyond the limits, so as not to time out.
	Overruns int64

	Replicas []ReplicaStatus // in order of first mention
	Copied   int64           // bytes copied by repairs since the volume was opened

	// Wait is the latest long wait, for a few seconds after it has ended. It is zero if there is none,
	// or if Problem explains it.
	Wait       Wait
	Reconnects Reconnects
}

// Reconnects counts the connections that replaced lost ones since the volume was opened.
type Reconnects struct {
	Devices int64 // sessions of kernel devices, other than a device's first
	Links   int64 // to replicas on other servers
}

// ReplicaStatus describes one replica.
type ReplicaStatus struct {
	Disk  block.DiskID
	State ReportedState
	Left  int64 // bytes left to compare in its resync
	// Slowed means that its resync was paused for delaying requests, and has not regained its speed.
	Slowed bool
	// Returning means that an unreachable replica has been reached again, and makes progress.
	Returning bool
	// Lags means that the replica has lately had a backlog, or stood still for a second or more.
	Lags bool
}

// ReportedState is a replica's state as operators see it.
type ReportedState string

// The states of a replica.
const (
	StateIn          ReportedState = "in"      // in sync and serving
	StateUnreachable ReportedState = "away"    // in sync but not serving; requests wait for it
	StateResyncing   ReportedState = "joining" // marked out and resyncing
	StateOut         ReportedState = "out"     // marked out and not resyncing
)

// Status returns the volume's current status.
func (c *Core) Status() VolumeStatus {
	s := VolumeStatus{
		ID: c.info.ID, Name: c.info.Name, Size: c.info.Size, Generation: c.generation, CacheEpoch: c.info.CacheEpoch,
		InFlight: c.count[opRunning], Queued: c.count[opQueued], Blocked: c.blocked(),
		Allocations: c.count[opAllocating], Space: c.count[opSpace], Syncing: c.count[opSyncing], Copied: c.copied, Hung: c.watchdog.hung,
		Throttled: c.count[opThrottled], Yielding: c.count[opYielding],
		Limits: c.throttle.limits, ThrottledTime: c.throttle.waited, Overruns: c.throttle.overruns,
	}
	for _, rep := range c.replicas {
		if rep.recorded {
			s.Replicas = append(s.Replicas, c.replicaStatus(rep))
		}
	}
	for _, a := range c.sessions.attachments {
		for _, cn := range a.conns {
			if cn.state == connOpen {
				s.Sessions++
			}
		}
	}
	if s.Problem, s.Remedy = c.diagnose(); s.Problem == "" {
		s.Problem, s.Remedy = c.degraded()
		s.Degraded, s.Wait = s.Problem != "", c.longWait.Wait
	}
	s.Reconnects = c.reconnects
	return s
}

func (c *Core) replicaStatus(rep *Replica) ReplicaStatus {
	m := ReplicaStatus{Disk: rep.Disk, State: StateOut, Lags: c.lags(rep), Slowed: rep.catchUp.stride != nil}
	switch {
	case rep.resync != nil:
		m.State, m.Left = StateResyncing, int64(rep.resync.total-rep.resync.done)*c.geometry.RegionSize()
	case rep.inSync() && rep.state == replicaLive:
		m.State = StateIn
	case rep.inSync():
		m.State, m.Returning = StateUnreachable, c.returning(rep)
	}
	return m
}

// diagnose describes the most severe problem that blocks clients.
func (c *Core) diagnose() (problem, remedy string) {
	if c.over != nil {
		return "This server no longer serves the volume: " + c.over.Error() + ".", "Clients reconnect automatically."
	}
	for _, rep := range c.replicas {
		if rep.holdsData() && rep.stamp.rejected {
			return diagnoseRollback(rep)
		}
		if !rep.holdsData() || rep.problem == "" || rep.seal.switching {
			continue
		}
		if rep.seal.corrupt {
			return c.diagnoseCorrupt(rep)
		}
		problem = fmt.Sprintf("Disk %s is unreachable (%s): all flushes and the writes to its %s are blocked.",
			rep.Disk, rep.problem, text.Count(rep.groups, "extent group"))
		if c.groups.partlyUnavailable() {
			problem += " Some ranges have no reachable in-sync replica; `gabion volume map` shows which can be read."
		}
		return problem, "Bring the disk back online; requests resume automatically."
	}
	for _, rep := range c.replicas {
		if n := len(rep.seal.Lost); n > 0 && rep.holdsData() {
			return fmt.Sprintf("Disk %s has no valid record for %s: requests to that data are blocked.", rep.Disk, text.Count(n, "extent")),
				"Restore the volume from a backup, or detach it."
		}
	}
	switch {
	case c.shortage.announced || c.shortage.on && c.shortage.waiting(c) > 0:
		// A reported shortage stays visible during retries.
		if c.shortage.refusalOf(c, c.shortage.disk).remedy == RemedyMove {
			return "Writes wait for space.", "Data is moving to make room; see `gabion rebalance`."
		}
		return "Writes wait for space.",
			"Delete or trim data, or add a disk; the writes resume automatically."
	case c.allocation.problem != "":
		return "Writes to unallocated ranges are blocked: " + c.allocation.problem + ".", "Fix the cause; allocation is retried twice a second."
	case !c.serving:
		return "The volume is being opened.", "If this persists, check its disks and the metadata service."
	}
	return "", ""
}

// diagnoseCorrupt describes an in-sync replica that its disk cannot open.
func (c *Core) diagnoseCorrupt(rep *Replica) (problem, remedy string) {
	lastResort := "restore the volume from a backup"
	if c.info.Snapshot {
		lastResort = "the snapshot is lost: delete it"
	}
	return fmt.Sprintf("Disk %s is online, but the replica's files are damaged (%s): requests to its %s are blocked.",
			rep.Disk, rep.problem, text.Count(rep.groups, "extent group")),
		"If another in-sync replica is offline, bring it back; the damaged one is then rebuilt. Otherwise " + lastResort + "."
}

// degraded describes a problem that does not block clients: a replica that is out, or a failing
// migration or clone.
func (c *Core) degraded() (problem, remedy string) {
	for _, rep := range c.replicas {
		if !rep.recorded || rep.inSync() || rep.groups == 0 {
			continue
		}
		switch m := c.replicaStatus(rep); {
		case m.Slowed && (m.State == StateResyncing || rep.problem == errDelays.Error()):
			return fmt.Sprintf("The replica on disk %s is marked out, and its resync is slow: %v.", rep.Disk, errDelays),
				"Check that disk and the network to its node; the resync continues in smaller steps."
		case m.State == StateResyncing:
			return fmt.Sprintf("The replica on disk %s is resyncing: %d MiB left to compare.", rep.Disk, (m.Left+1<<20-1)>>20),
				"No action is required."
		}
		if rep.waitsForRoom() && rep.state == replicaSealed {
			return fmt.Sprintf("The replica on disk %s is marked out because the disk is full.", rep.Disk),
				"Free space on the disk, or add a disk; the replica resyncs or moves automatically."
		}
		if rep.seal.corrupt {
			return fmt.Sprintf("The replica on disk %s is marked out, because its files are damaged: %s.", rep.Disk, rep.problem),
				"It is rebuilt automatically while the in-sync replicas are online."
		}
		if rep.lastFailure != "" {
			return fmt.Sprintf("The replica on disk %s is marked out, and its resync failed: %s.", rep.Disk, rep.lastFailure),
				"Fix the cause; the resync is retried automatically."
		}
		return fmt.Sprintf("The replica on disk %s is marked out, and the disk is unreachable: %s.", rep.Disk, rep.problem),
			"Bring the disk back online or replace it; the replica recovers automatically."
	}
	if m := &c.migration; m.due && m.lastFailure != "" {
		return fmt.Sprintf("A replica cannot be moved, added or dropped as planned: %s.", m.lastFailure),
			"Fix the cause; the move is retried automatically."
	}
	if k := &c.cloning; k.lastFailure != "" {
		if k.next.Revert {
			return fmt.Sprintf("Volume %q cannot be reverted to this snapshot: %s.", k.next.Name, k.lastFailure),
				"It is retried automatically; fix the cause, or revert the volume to another snapshot."
		}
		return fmt.Sprintf("Snapshot or clone %q cannot be created: %s.", k.next.Name, k.lastFailure),
			"It is retried automatically; fix the cause, or delete the snapshot or clone."
	}
	return "", ""
}
