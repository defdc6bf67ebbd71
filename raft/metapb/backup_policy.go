package metapb

import (
	"fmt"
	"math"
)

// Origin returns the origin of a schedule that comes from this policy, which may be nil.
func (x *BackupPolicy) Origin() ScheduleState_Origin {
	switch {
	case x == nil:
		return ScheduleState_OWN
	case x.Namespace == "":
		return ScheduleState_CLUSTER
	}
	return ScheduleState_NAMESPACE
}

// Text names the policy in a message.
func (x *BackupPolicy) Text() string {
	if x.GetNamespace() == "" {
		return "the backup policy of the cluster"
	}
	return fmt.Sprintf("the backup policy of namespace %q", x.Namespace)
}

// tierRow returns the row of the policy table for a tier of retention, such as "daily".
func tierRow(tier, key, periods string, in func(*Policy) **uint32) PolicyParameter {
	parse := func(text string) (uint32, bool) {
		n, ok := parseCount(text)
		return uint32(n), ok && n <= math.MaxUint32
	}
	return PolicyParameter{
		Name: tier + " backups to keep", Flag: "backup-keep-" + tier, Key: key,
		Unset: "0", InClone: true, Online: true,
		help: "also keep the last scheduled backup of this `NUMBER` of " + periods,
		syntax: &valueSyntax{choices: fmt.Sprintf("a whole number from 0 to %d", MaxKeep), accepts: func(text string) bool {
			n, ok := parse(text)
			return ok && n <= MaxKeep
		}},
		field: optionalField(in, parse, formatNumber),
	}
}

// WantsBackups reports whether a volume with this backup schedule should have backups. It should,
// unless its claim is temporary, or a user has opted it or its namespace out.
func (p SchedulePolicy) WantsBackups(vol *Volume) bool {
	optedOut := p.From != nil || vol.GetPolicy().GetBackupPolicy() == Policy_NO_BACKUP_POLICY
	return !vol.GetClaimState().GetTemporary() && (p.Schedule != "" || !optedOut)
}
