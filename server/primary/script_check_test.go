package primary

import (
	"strings"

	"github.com/gabion-storage/gabion/server/primary/core"
)

// check performs a check that finds no damage. A failure is attributed to the last target.
func (s *script) check(a core.Check) {
	r := core.CheckResult{Err: s.next("fail equalise"), Of: a.Targets[len(a.Targets)-1]}
	if a.Offset%scriptRun == 0 || r.Err != nil { // one step stands for an extent group
		s.printf("check %s from %s [%dk+%dk]#%d: %s", replicaNames(a.Targets), replicaNames(a.Sources), a.Offset>>10, a.Length>>10, a.Sequence, errorName(r.Err))
	}
	s.core.Checked(a, r)
}

func replicaNames(replicas []*core.Replica) string {
	var names []string
	for _, rep := range replicas {
		names = append(names, diskName(rep.Disk))
	}
	return strings.Join(names, "+")
}
