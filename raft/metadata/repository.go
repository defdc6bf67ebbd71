package metadata

import (
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// RepositoryLevel is the feature level from which the cluster records the repositories of its
// backup targets, and replaces lost backups.
const RepositoryLevel = 13

// DirectoryPrefix begins the name under which the cluster knows a client's backup directory.
const DirectoryPrefix = "dir:"

// maxDirectories bounds the records of a client that uses a new directory for every backup.
const maxDirectories = 100

var hexID = regexp.MustCompile(`^[0-9a-f]{16}$`)

// Repository returns the id of a target's repository, or "" if the cluster has recorded none.
func (v *View) Repository(target string) string {
	for _, r := range v.settings.GetRepositories() {
		if r.Target == target {
			return r.RepositoryId
		}
	}
	return ""
}

// HasBackedUpTo reports whether a volume's last scheduled backup went to a target. The target then
// has had a repository, even if an earlier release has not recorded it.
func (v *View) HasBackedUpTo(target string) bool {
	for vol := range v.Scheduled() {
		if state := vol.GetSchedules().GetBackup(); state.GetLast() != nil && state.GetTarget() == target {
			return true
		}
	}
	return false
}

func validRepository(target, id string) bool {
	hash, isDirectory := strings.CutPrefix(target, DirectoryPrefix)
	return hexID.MatchString(id) && (isDirectory && hexID.MatchString(hash) || metapb.ValidateBackupTarget(target) == nil)
}

func (d *draft) recordRepository(c *metapb.RecordRepositoryRequest) error {
	if !validRepository(c.GetTarget(), c.GetRepositoryId()) {
		return fmt.Errorf("%w: %.40q is not the id of a repository in a target %.40q", block.ErrInvalid, c.GetRepositoryId(), c.GetTarget())
	}
	was := d.Repository(c.Target)
	if was == c.RepositoryId || was != "" && !c.Replace {
		return nil
	}
	s := d.editSettings()
	s.Repositories = slices.DeleteFunc(s.Repositories, func(r *metapb.KnownRepository) bool { return r.Target == c.Target })
	s.Repositories = append(s.Repositories, &metapb.KnownRepository{Target: c.Target, RepositoryId: c.RepositoryId})
	for i, directories := len(s.Repositories)-1, 0; i >= 0; i-- {
		if strings.HasPrefix(s.Repositories[i].Target, DirectoryPrefix) {
			if directories++; directories > maxDirectories {
				s.Repositories = slices.Delete(s.Repositories, i, i+1)
			}
		}
	}
	if was != "" && !strings.HasPrefix(c.Target, DirectoryPrefix) {
		d.emit(&metapb.Event{Type: repositoryReplaced}, "backup target %q now uses the repository %s in place of %s", c.Target, c.RepositoryId, was)
	}
	return nil
}
