package targets

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"

	"go.yaml.in/yaml/v4"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/text"
	"github.com/gabion-storage/gabion/internal/units"
	"github.com/gabion-storage/gabion/raft/metapb"
)

const policySettingNames = "namespace, schedule, target, keep, keep-daily, keep-weekly, keep-monthly, skip-temporary and expire-purged"

var namespaceSyntax = regexp.MustCompile(`^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$`)

// ReadPolicies parses a file of backup policies. Each request has all settings, so it also resets
// those that the file omits.
func ReadPolicies(path string) ([]*metapb.SetBackupPolicyRequest, error) {
	content, err := text.ReadRegularFile(path, maxFileSize)
	if err != nil {
		return nil, fmt.Errorf("%w: cannot read the backup policies: %w", block.ErrInvalid, err)
	}
	list, err := parsePolicies([]byte(content))
	if err != nil {
		return nil, fmt.Errorf("%w: backup policies in %s: %v", block.ErrInvalid, path, err)
	}
	return list, nil
}

func parsePolicies(data []byte) (list []*metapb.SetBackupPolicyRequest, _ error) {
	root, err := decode(data, "policies")
	if err != nil {
		return nil, err
	}
	err = eachEntry(root, "the file", func(key, entries *yaml.Node) error {
		if key.Value != "policies" || entries.Kind != yaml.SequenceNode && !isNull(entries) {
			return errorAt(key, `the only top-level key is "policies", and its value is a list`)
		}
		for _, entry := range entries.Content {
			p, err := parsePolicy(entry)
			if err != nil {
				return err
			}
			if slices.ContainsFunc(list, func(other *metapb.SetBackupPolicyRequest) bool { return other.Namespace == p.Namespace }) {
				return errorAt(entry, "%s is declared twice", (&metapb.BackupPolicy{Namespace: p.Namespace}).Text())
			}
			list = append(list, p)
		}
		return nil
	})
	return list, err
}

func parsePolicy(entry *yaml.Node) (*metapb.SetBackupPolicyRequest, error) {
	p := &metapb.SetBackupPolicyRequest{SkipTemporary: new(false), ExpirePurged: new(int64(0)), Changes: &metapb.Policy{
		BackupTarget: metapb.DefaultBackupTarget, BackupKeep: metapb.DefaultKeep,
		BackupKeepDaily: new(uint32(0)), BackupKeepWeekly: new(uint32(0)), BackupKeepMonthly: new(uint32(0)),
	}}
	if err := eachEntry(entry, "a policy", func(key, value *yaml.Node) error { return setPolicy(p, key, value) }); err != nil {
		return nil, err
	}
	if p.Changes.BackupSchedule == "" {
		return nil, errorAt(entry, `a policy needs a schedule, such as "@daily" or none`)
	}
	if s, _ := metapb.ParseSchedule(p.Changes.BackupSchedule); s.Interval != 0 && s.Interval < metapb.MinScheduleInterval {
		return nil, errorAt(entry, "the schedule is too frequent: the shortest interval is 1m")
	}
	return p, nil
}

// setPolicy reads one setting. Settings are spelled like the flags of `gabion backup policy set`.
func setPolicy(p *metapb.SetBackupPolicyRequest, key, node *yaml.Node) error {
	value, parameters := strings.TrimSpace(node.Value), metapb.PolicyParameters()
	row := slices.IndexFunc(parameters, func(row metapb.PolicyParameter) bool { return row.Flag == "backup-"+key.Value && key.Value != "policy" })
	var valid bool
	var want string
	switch {
	case key.Value == "namespace": // an empty one must not mean the cluster
		p.Namespace, valid, want = value, namespaceSyntax.MatchString(value), "a Kubernetes namespace"
	case key.Value == "skip-temporary":
		*p.SkipTemporary, valid = units.ParseSwitch(value)
		want = "true or false"
	case key.Value == "expire-purged":
		var period time.Duration
		period, valid = units.ParseDuration(value)
		*p.ExpirePurged, want = int64(period), "a duration with a unit, such as 30d, or 0 for never"
	case row >= 0:
		value = parameters[row].Respell(value)
		if valid, want = value != "" && parameters[row].Accepts(value), parameters[row].Choices(); valid {
			parameters[row].Set(p.Changes, value)
		}
	default:
		return errorAt(key, "unknown setting %.40q: a policy has %s", key.Value, policySettingNames)
	}
	if !valid || node.Kind != yaml.ScalarNode || isNull(node) {
		return errorAt(key, "%s must be %s", key.Value, want)
	}
	return nil
}
