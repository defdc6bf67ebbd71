package diagnosis

import (
	"fmt"
	"time"

	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/internal/units"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// maintenanceConditions lists the maintenance periods that have not expired.
func (in *Input) maintenanceConditions() (list []*metapb.Condition) {
	add := func(kind, name, end string, until int64) {
		if left := time.Unix(0, until).Sub(in.Now); until != 0 && left > 0 {
			list = append(list, condition(metapb.Condition_WARNING, kind+name,
				fmt.Sprintf("The %s is in maintenance for another %v: rebuilds are postponed.", kind, left.Round(time.Second)),
				"When the work is done, run "+end+"."))
		}
	}
	add("cluster", "", "`gabion maintenance end`", in.View.Settings().GetMaintenanceUntil())
	for _, n := range in.View.Nodes() {
		add("node", " "+n.GetName(), "`gabion maintenance end "+text.ShellWord(n.GetName())+"`", n.GetMaintenanceUntil())
	}
	return list
}

// settingConditions reports the flags of running servers that differ from what the cluster uses.
func (d *diagnoser) settingConditions() (list []*metapb.Condition) {
	leader, replicas := d.Nodes.OwnSettings(), d.View.Cluster().GetDefaultReplicas()
	for _, n := range d.View.Nodes() {
		s, object := d.Nodes.Settings(n.GetName()), "node "+n.GetName()
		if s == nil || leader == nil || !d.up[n.GetName()] {
			continue
		}
		if own := s.GetDefaultReplicas(); own != 0 && own != replicas {
			remedy := "The default changes when all servers are up, and those that have the flag agree: restart the others with the same value, or without the flag."
			list = append(list, condition(metapb.Condition_WARNING, object,
				fmt.Sprintf("Its --default-replicas %d has no effect: the cluster's default is %d.", own, replicas), remedy))
		}
		used := leaderFlags(leader)
		for i, own := range leaderFlags(s) {
			if own != used[i] {
				list = append(list, condition(metapb.Condition_WARNING, object,
					fmt.Sprintf("Its %s has no effect: the Raft leader's %s applies.", own, used[i]),
					"Restart the servers with the same value, so that an election does not change it."))
			}
		}
	}
	return list
}

// maxClockSkew is well above the time that a heartbeat can take.
const maxClockSkew = time.Minute

// clockConditions reports the running servers whose clocks differ from the leader's.
func (d *diagnoser) clockConditions() (list []*metapb.Condition) {
	for _, n := range d.View.Nodes() {
		skew, direction := d.Nodes.ClockSkew(n.GetName()), "ahead of"
		if skew < 0 {
			direction = "behind"
		}
		if d.up[n.GetName()] && skew.Abs() > maxClockSkew {
			list = append(list, condition(metapb.Condition_WARNING, "node "+n.GetName(),
				fmt.Sprintf("Its clock is %s %s the Raft leader's.", units.FormatDuration(skew.Abs().Round(time.Minute)), direction),
				"Synchronise the clocks of all servers with NTP. Schedules, the dates of backups and certificates depend on them."))
		}
	}
	return list
}

// leaderFlags spells out the flags that take effect only on the Raft leader.
func leaderFlags(s *metapb.ServerSettings) []string {
	retention := "no --delete-retention"
	if s != nil && s.DeleteRetention != nil {
		retention = "--delete-retention " + units.FormatDuration(time.Duration(s.GetDeleteRetention()))
	}
	return []string{
		retention,
		fmt.Sprintf("--overcommit-limit %d", s.GetOvercommit()),
		fmt.Sprintf("--rebuild-after %v", time.Duration(s.GetRebuildAfter())),
		fmt.Sprintf("--locality-after %v", time.Duration(s.GetLocalityAfter())),
		"--scrub-interval " + units.FormatDuration(time.Duration(s.GetScrubInterval())),
		fmt.Sprintf("--corruption-limit %d", s.GetCorruptionLimit()),
	}
}
