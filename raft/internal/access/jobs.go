package access

import (
	"fmt"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// jobRules has a row for every kind of backup job, by the name of its field.
var jobRules = map[string]Rule{
	"locate":    {allow: byObservers | byController},
	"list":      {allow: byObservers | byController},
	"get":       {allow: byObservers | byController},
	"verify":    {allow: byOperators}, // it loads the target, and may mark a backup as suspect
	"check":     {allow: byOperators},
	"create":    {allow: byOperators, Recorded: true},
	"restore":   {allow: byOperators, Recorded: true},
	"delete":    {allow: byOperators, Recorded: true},
	"upgrade":   {allow: byOperators, Recorded: true},
	"open":      {allow: byOperators}, // recorded if it may replace the repository
	"scheduled": {allow: byPeers},
	"fill":      {allow: byPeers},
}

// forVolumeSnapshot reports whether a job is one that the CSI controller needs for a VolumeSnapshot:
// an ordinary backup, or a deletion whose prefix makes the server refuse all other backups.
func forVolumeSnapshot(job *metapb.BackupJob) bool {
	if create := job.GetCreate(); create != nil {
		return !create.GetFull() && !create.GetAllowIncomplete()
	}
	return strings.HasPrefix(job.GetDelete().GetBackupId(), "csi:")
}

// AuthorizeJob narrows a call of RunBackupJob to the rule of its job.
func AuthorizeJob(c Call, job *metapb.BackupJob) (Call, error) {
	m := job.ProtoReflect()
	field := m.WhichOneof(m.Descriptor().Oneofs().ByName("kind"))
	if field == nil {
		return c, fmt.Errorf("%w: this server does not know the kind of backup job: upgrade all servers", block.ErrUnsupported)
	}
	kind := string(field.Name())
	c.Rule = jobRules[kind]
	if c.Recorded = c.Recorded || job.GetOpen().GetInit(); job.GetRelayed() {
		// The first server has checked and recorded it, but only TLS proves that there was one.
		kind, c.Rule = "relayed "+kind, Rule{allow: byPeers, Recorded: c.Recorded && !c.Caller.TLS}
	} else if forVolumeSnapshot(job) {
		c.allow |= byController
	}
	if !c.allow.contains(c.Caller) {
		return c, fmt.Errorf("%w: the role of %s may not run the backup job %q: use credentials with the role %s",
			block.ErrPermission, c.Caller.Identity.Text(), kind, c.allow.roles())
	}
	return c, nil
}
