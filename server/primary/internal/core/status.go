package core

import (
	"fmt"

	"github.com/gabion-storage/gabion/server/block"
)

// VolumeStatus is one open volume in numbers, for metrics and people.
type VolumeStatus struct {
	ID         block.VolumeID
	Name       string
	Size       int64
	Generation block.Generation
	CacheEpoch block.CacheEpoch
	// Problem says in one sentence what is wrong; empty: all is well. Remedy says what to do about it.
	Problem, Remedy string
	// Degraded: the problem is only that a copy does not count; clients are served.
	Degraded bool
	// Hung: a disk of this node does not do what others have done, or nothing at all. Another server could serve without it.
	Hung bool

	Sessions int // open connections
	InFlight int // requests handed to members
	Queued   int // waiting for a conflicting one
	Blocked  int // waiting for a member
	Births   int // waiting for the first placement of their range
	Space    int // waiting for space
	Syncing  int // waiting for a sync

	Members []MemberStatus // in order of first mention
	Copied  int64          // bytes given to copies that lacked them, since the volume was opened
}

// MemberStatus is one disk of a volume.
type MemberStatus struct {
	Disk  block.DiskID
	State MemberState
	Left  int64 // bytes to be compared before it counts
}

// MemberState says what a member is good for now.
type MemberState string

// The states of members.
const (
	MemberIn      MemberState = "in"      // counts
	MemberAway    MemberState = "away"    // would count, and is waited for
	MemberJoining MemberState = "joining" // is out and catches up
	MemberOut     MemberState = "out"     // is out and cannot be reached
)

// Status is a snapshot.
func (c *Core) Status() VolumeStatus {
	s := VolumeStatus{
		ID: c.info.ID, Name: c.info.Name, Size: c.info.Size, Generation: c.generation, CacheEpoch: c.info.CacheEpoch,
		InFlight: c.count[opRunning], Queued: c.count[opQueued], Blocked: c.count[opBlocked],
		Births: c.count[opBirth], Space: c.count[opSpace], Syncing: c.count[opSyncing], Copied: c.copied, Hung: c.hung,
	}
	for _, cp := range c.copies {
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
	case cp.join != nil:
		m.State, m.Left = MemberJoining, int64(cp.join.total-cp.join.done)*c.geometry.RegionSize()
	case cp.isMember() && cp.state == copyLive:
		m.State = MemberIn
	case cp.isMember():
		m.State = MemberAway
	}
	return m
}

// diagnose is the worst that clients wait for, and what to do.
func (c *Core) diagnose() (problem, remedy string) {
	if c.over != nil {
		return "The volume is not served here any more: " + c.over.Error() + ".", "Clients reconnect by themselves."
	}
	for _, cp := range c.copies {
		if !cp.counts() || cp.problem == "" {
			continue
		}
		problem = fmt.Sprintf("Disk %s is away (%s): writes to its %d extent groups wait, and so does every flush.", cp.Disk, cp.problem, cp.runs)
		if c.partlyUnavailable() {
			problem += " Some ranges have no reachable in-sync replica; `gabion volume map` shows which can be read."
		}
		return problem, "Bring the disk back; requests go on by themselves."
	}
	for _, cp := range c.copies {
		if n := len(cp.sealed.Lost); n > 0 && cp.counts() {
			return fmt.Sprintf("%d extents on disk %s have no good record: requests to them wait.", n, cp.Disk),
				"Restore the volume from a backup, or detach it."
		}
	}
	switch {
	case c.short.told || c.short.on && c.waitForSpace() > 0: // told: also while they are tried again
		return "Writes wait for space.",
			"Delete or trim something, or add a disk; the writes go on by themselves."
	case c.problem != "":
		return "New " + c.problem + ".", "It is tried again twice a second."
	case !c.serving:
		return "The volume is being opened.", "Wait; it takes as long as its disks and the metadata service take to answer."
	}
	return "", ""
}

// degraded says which copy does not count, or cannot be made elsewhere.
func (c *Core) degraded() (problem, remedy string) {
	for _, cp := range c.copies {
		if !cp.recorded || cp.isMember() || cp.runs == 0 {
			continue
		}
		if m := c.memberStatus(cp); m.State == MemberJoining {
			return fmt.Sprintf("The copy on disk %s catches up: %d MiB are left to compare.", cp.Disk, (m.Left+1<<20-1)>>20), "Wait."
		}
		if cp.trouble != "" {
			return fmt.Sprintf("The copy on disk %s does not count, and could not catch up: %s.", cp.Disk, cp.trouble), "It is tried again and again; mend what it says."
		}
		return fmt.Sprintf("The copy on disk %s does not count, and the disk cannot be reached: %s.", cp.Disk, cp.problem),
			"Bring the disk back; it catches up by itself."
	}
	if m := &c.moving; m.due && m.trouble != "" {
		return fmt.Sprintf("What is on a disk that leaves cannot be moved to another one: %s.", m.trouble), "It is tried again and again; mend what it says."
	}
	if k := &c.cutting; k.trouble != "" {
		return fmt.Sprintf("Volume %q cannot be made of it: %s.", k.next.Name, k.trouble), "It is tried again and again; mend what it says, or delete the new volume."
	}
	return "", ""
}
