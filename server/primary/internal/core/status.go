package core

import (
	"fmt"

	"github.com/gabion-storage/gabion/server/block"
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

	Sessions int // open connections
	InFlight int // requests sent to replicas
	Queued   int // waiting for a conflicting request
	Blocked  int // waiting for a replica
	Births   int // waiting for allocation
	Space    int // waiting for space
	Syncing  int // waiting for a sync

	Members []MemberStatus // in order of first mention
	Copied  int64          // bytes copied by repairs since the volume was opened
}

// MemberStatus describes one replica.
type MemberStatus struct {
	Disk  block.DiskID
	State MemberState
	Left  int64 // bytes left to compare in its resync
}

// MemberState is a replica's state as operators see it.
type MemberState string

// The states of a replica.
const (
	MemberIn      MemberState = "in"      // in sync and serving
	MemberAway    MemberState = "away"    // in sync but not serving; requests wait for it
	MemberJoining MemberState = "joining" // marked out and resyncing
	MemberOut     MemberState = "out"     // marked out and not resyncing
)

// Status returns the volume's current status.
func (c *Core) Status() VolumeStatus {
	s := VolumeStatus{
		ID: c.info.ID, Name: c.info.Name, Size: c.info.Size, Generation: c.generation, CacheEpoch: c.info.CacheEpoch,
		InFlight: c.count[opRunning], Queued: c.count[opQueued], Blocked: c.count[opBlocked],
		Births: c.count[opAllocating], Space: c.count[opSpace], Syncing: c.count[opSyncing], Copied: c.copied, Hung: c.hung,
	}
	for _, cp := range c.replicas {
		if cp.recorded {
			s.Members = append(s.Members, c.memberStatus(cp))
		}
	}
	for _, a := range c.attachments {
		for _, cn := range a.conns {
			if cn.state == connOpen {
				s.Sessions++
			}
		}
	}
	if s.Problem, s.Remedy = c.diagnose(); s.Problem == "" {
		s.Problem, s.Remedy = c.degraded()
		s.Degraded = s.Problem != ""
	}
	return s
}

func (c *Core) memberStatus(cp *Copy) MemberStatus {
	m := MemberStatus{Disk: cp.Disk, State: MemberOut}
	switch {
	case cp.resync != nil:
		m.State, m.Left = MemberJoining, int64(cp.resync.total-cp.resync.done)*c.geometry.RegionSize()
	case cp.inSync() && cp.state == replicaLive:
		m.State = MemberIn
	case cp.inSync():
		m.State = MemberAway
	}
	return m
}

// diagnose describes the most severe problem that blocks clients.
func (c *Core) diagnose() (problem, remedy string) {
	if c.over != nil {
		return "The volume is not served here any more: " + c.over.Error() + ".", "Clients reconnect by themselves."
	}
	for _, cp := range c.replicas {
		if !cp.holdsData() || cp.problem == "" {
			continue
		}
		problem = fmt.Sprintf("Disk %s is away (%s): writes to its %d extent groups wait, and so does every flush.", cp.Disk, cp.problem, cp.runs)
		if c.partlyUnavailable() {
			problem += " Some ranges have no reachable in-sync replica; `gabion volume map` shows which can be read."
		}
		return problem, "Bring the disk back; requests go on by themselves."
	}
	for _, cp := range c.replicas {
		if n := len(cp.sealed.Lost); n > 0 && cp.holdsData() {
			return fmt.Sprintf("%d extents on disk %s have no good record: requests to them wait.", n, cp.Disk),
				"Restore the volume from a backup, or detach it."
		}
	}
	switch {
	case c.short.announced || c.short.on && c.waitingForSpace() > 0:
		// A reported shortage stays visible during retries.
		return "Writes wait for space.",
			"Delete or trim something, or add a disk; the writes go on by themselves."
	case c.problem != "":
		return "New " + c.problem + ".", "It is tried again twice a second."
	case !c.serving:
		return "The volume is being opened.", "Wait; it takes as long as its disks and the metadata service take to answer."
	}
	return "", ""
}

// degraded describes a problem that does not block clients: a replica that is out, or a failing
// migration or clone.
func (c *Core) degraded() (problem, remedy string) {
	for _, cp := range c.replicas {
		if !cp.recorded || cp.inSync() || cp.runs == 0 {
			continue
		}
		if m := c.memberStatus(cp); m.State == MemberJoining {
			return fmt.Sprintf("The copy on disk %s catches up: %d MiB are left to compare.", cp.Disk, (m.Left+1<<20-1)>>20), "Wait."
		}
		if cp.lastFailure != "" {
			return fmt.Sprintf("The copy on disk %s does not count, and could not catch up: %s.", cp.Disk, cp.lastFailure), "It is tried again and again; mend what it says."
		}
		return fmt.Sprintf("The copy on disk %s does not count, and the disk cannot be reached: %s.", cp.Disk, cp.problem),
			"Bring the disk back; it catches up by itself."
	}
	if m := &c.migration; m.due && m.lastFailure != "" {
		return fmt.Sprintf("What is on a disk that leaves cannot be moved to another one: %s.", m.lastFailure), "It is tried again and again; mend what it says."
	}
	if k := &c.cloning; k.lastFailure != "" {
		return fmt.Sprintf("Volume %q cannot be made of it: %s.", k.next.Name, k.lastFailure), "It is tried again and again; mend what it says, or delete the new volume."
	}
	return "", ""
}
