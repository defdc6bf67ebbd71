package metapb

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
)

// policyTable has one row for each field of Policy. The CLI, the CSI controller, the metadata
// service and the state machine all read it.
//
// Stored Raft logs must replay identically, so a released row keeps its Values and InClone. A new
// row has no default, which would make it required, because existing volumes lack the field. Setting
// the field must require a feature level (raft/metadata/level.go).
var policyTable = []PolicyParameter{
	{
		Name: "replicas", Flag: "replicas", Key: "replicas",
		Values:      []string{"1", "2", "3"},
		Online:      true,
		help:        "number of replicas, each on a different node",
		defaultHelp: "; 0 uses the cluster's default",
		defaultFunc: func(_ *Policy, c *InitCluster) string { return formatNumber(c.GetDefaultReplicas()) },
		field:       numberField(func(p *Policy) *uint32 { return &p.Replicas }),
	},
	{
		Name: "spread", Flag: "spread", Key: "spread",
		Values:       []string{"rack", "node"},
		Online:       true,
		help:         "failure domain to spread the replicas across",
		defaultValue: "rack",
		field:        enumField(func(p *Policy) *Policy_Spread { return &p.Spread }),
	},
	{
		Name: "access", Flag: "access", Key: "access",
		Values:       []string{"cluster", "rack"},
		help:         "where the volume can be used: in the whole cluster, or in one rack",
		defaultValue: "cluster",
		field:        enumField(func(p *Policy) *Policy_Access { return &p.Access }),
	},
	{
		Name: "durability", Flag: "durability", Key: "durability",
		Values:      []string{"flush", "write-through"},
		InClone:     true,
		Online:      true,
		help:        "when a write is durable: after a flush, or when it is acknowledged",
		defaultHelp: "\n(default write-through for one replica, otherwise flush)",
		defaultFunc: defaultDurability,
		field:       enumField(func(p *Policy) *Policy_Durability { return &p.Durability }),
	},
	{
		Name: "on-full", Flag: "on-full", Key: "on-full",
		Values:       []string{"wait", "error"},
		InClone:      true,
		Online:       true,
		help:         "whether a write waits or fails when the disks are full",
		defaultValue: "wait",
		field:        enumField(func(p *Policy) *Policy_OnFull { return &p.OnFull }),
	},
	{
		Name: "block size", Flag: "block-size", Key: "blockSize",
		Values:       []string{"4096", "512"},
		help:         "block size reported to clients, in bytes",
		defaultValue: "4096",
		field:        numberField(func(p *Policy) *uint32 { return &p.BlockSize }),
	},
	{
		Name: "file system", Key: "csi.storage.k8s.io/fstype",
		Values:  []string{"ext4", "xfs"},
		InClone: true, // CSI is stricter: it refuses a clone if both name one and they differ
		help:    "file system that the CSI node plugin formats the volume with",
		field:   stringField(func(p *Policy) *string { return &p.FsType }),
	},
	{
		Name: "disk type", Flag: "type", Key: "type",
		Online: true,
		help:   "`TYPE` of the disks that hold the replicas, such as nvme, ssd or hdd; or any",
		syntax: &valueSyntax{accepts: isLabel, choices: labelSyntax},
		field:  stringField(func(p *Policy) *string { return &p.DiskType }),
	},
	{
		Name: "encrypted", Flag: "encrypted", Key: "encrypted",
		Values: []string{"false", "true"},
		Unset:  "false",
		help:   "encrypt the volume on its consumer, with LUKS2",
		field:  boolField(func(p *Policy) *bool { return &p.Encrypted }),
	},
	{
		Name: "iops", Flag: "iops", Key: "iops",
		Unset:   Unlimited,
		InClone: true,
		Online:  true,
		help:    "most requests per second, as a `NUMBER`; or unlimited",
		syntax:  iopsRate.syntax(),
		field:   iopsRate.field(func(p *Policy) **uint64 { return &p.Iops }),
	},
	{
		Name: "throughput", Flag: "throughput", Key: "throughput",
		Unset:   Unlimited,
		InClone: true,
		Online:  true,
		help:    "highest `RATE` of reads and writes together, in MiB/s unless it has a unit; or unlimited",
		syntax:  throughputRate.syntax(),
		field:   throughputRate.field(func(p *Policy) **uint64 { return &p.Throughput }),
	},
	{
		Name: "checksums", Flag: "checksums", Key: "checksums",
		Values:  []string{"true", "false"},
		Unset:   "true",
		InClone: true,
		Online:  true,
		help:    "keep a checksum of every block, verify it on every read, and scrub the volume",
		field:   optionalBoolField(func(p *Policy) **bool { return &p.Checksums }),
	},
	{
		Name: "locality", Flag: "locality", Key: "locality",
		Values:  []string{"none", "consumer"},
		Unset:   "none",
		InClone: true,
		Online:  true,
		help:    "whether one replica follows the consumer to its node",
		field:   enumField(func(p *Policy) *Policy_Locality { return &p.Locality }),
	},
	{
		Name: "preallocate", Flag: "preallocate", Key: "preallocate",
		Values:  []string{"false", "true"},
		Unset:   "false",
		InClone: true,
		Online:  true,
		help:    "reserve and zero all of the volume's space in the background, from its first write on",
		field:   optionalBoolField(func(p *Policy) **bool { return &p.Preallocate }),
	},
	scheduleRow("snapshot", "take snapshots", func(p *Policy) *string { return &p.SnapshotSchedule }),
	keepRow("snapshot", func(p *Policy) *uint32 { return &p.SnapshotKeep }),
	scheduleRow("backup", "back the volume up", func(p *Policy) *string { return &p.BackupSchedule }),
	keepRow("backup", func(p *Policy) *uint32 { return &p.BackupKeep }),
	tierRow("daily", "backupKeepDaily", "days", func(p *Policy) **uint32 { return &p.BackupKeepDaily }),
	tierRow("weekly", "backupKeepWeekly", "weeks", func(p *Policy) **uint32 { return &p.BackupKeepWeekly }),
	tierRow("monthly", "backupKeepMonthly", "months", func(p *Policy) **uint32 { return &p.BackupKeepMonthly }),
	{
		Name: "backup target", Flag: "backup-target", Key: "backupTarget",
		Unset:       DefaultBackupTarget,
		InClone:     true,
		Online:      true,
		help:        "`NAME` of the target for scheduled backups, from the servers' --backup-targets file",
		defaultHelp: ` (default "` + DefaultBackupTarget + `")`,
		syntax:      &valueSyntax{accepts: isLabel, choices: labelSyntax},
		field:       stringField(func(p *Policy) *string { return &p.BackupTarget }),
	},
	{
		Name: "backup policy", Flag: "backup-policy", Key: "backupPolicy",
		Values:  []string{"inherit", "none"},
		Unset:   "inherit",
		InClone: true,
		Online:  true,
		help:    "whether a volume without a backup schedule follows the backup policy of its namespace or the cluster",
		field:   enumField(func(p *Policy) *Policy_Inheritance { return &p.BackupPolicy }),
	},
	{
		Name: "schedule group", Flag: "schedule-group", Key: "scheduleGroup",
		Unset:   NoSchedule,
		InClone: true,
		Online:  true,
		help:    "`NAME` of the group of volumes whose scheduled snapshots and backups capture one moment; or none",
		syntax:  &valueSyntax{accepts: isLabel, choices: labelSyntax},
		field:   stringField(func(p *Policy) *string { return &p.ScheduleGroup }),
	},
}

// AnyDiskType is how users say that a volume needs no particular disk type. No disk can have it.
const AnyDiskType = "any"

const (
	maxLabel    = 32
	labelSyntax = `a name of up to 32 lower-case letters, digits, "-", "_" and "." that starts with a letter or digit, other than "any"`
)

// isLabel reports whether s can be the type of a disk.
func isLabel(s string) bool {
	const punctuation = "-_."
	return s != "" && len(s) <= maxLabel && s != AnyDiskType && !strings.Contains(punctuation, s[:1]) &&
		strings.Trim(s, "abcdefghijklmnopqrstuvwxyz0123456789"+punctuation) == ""
}

// ValidateDiskType returns ErrInvalid unless name is empty or can be the type of a disk.
func ValidateDiskType(name string) error {
	if name != "" && !isLabel(name) {
		return fmt.Errorf("%w: the disk type %.40q is not %s", block.ErrInvalid, name, labelSyntax)
	}
	return nil
}

func defaultDurability(p *Policy, _ *InitCluster) string {
	if p.GetReplicas() == 1 { // no other replica holds the unflushed writes that a crash loses
		return "write-through"
	}
	return "flush"
}

// PolicyParameter describes one field of Policy. Its methods take and return values as users spell
// them; the empty string means unset.
type PolicyParameter struct {
	Name   string   // in messages
	Flag   string   // of `gabion volume create`; empty if there is none
	Key    string   // in a StorageClass
	Values []string // the accepted values, for an enum in the order of its numbers from 1; nil: see Choices
	Unset  string   // the value that an unset field means, if any
	Online bool     // it can change on an existing volume
	// InClone lets a clone that stays on its source's disks have another value. Otherwise it keeps
	// its source's value, because they share blocks on disk.
	InClone bool

	help         string
	defaultValue string
	defaultHelp  string                             // follows help, and describes defaultFunc
	defaultFunc  func(*Policy, *InitCluster) string // sees the defaults of earlier rows
	syntax       *valueSyntax                       // in place of Values
	field        policyField
}

// valueSyntax describes the values of a parameter that has too many to list.
type valueSyntax struct {
	accepts func(string) bool
	choices string
	// ambiguous matches accepted spellings that users may mean otherwise, and hint gives the remedy.
	// They apply only to what users type: Validate must judge old Raft logs as it always did.
	ambiguous func(string) bool
	hint      string
	respell   func(string) string // optional; see Respell
}

// PolicyParameters returns the rows of the policy table. Callers must not modify their Values.
func PolicyParameters() []PolicyParameter { return slices.Clone(policyTable) }

// Help returns the parameter's help text without its default.
func (r PolicyParameter) Help() string { return r.help }

// Usage returns the parameter's help text, including its default.
func (r PolicyParameter) Usage() string {
	if r.defaultValue == "" {
		return r.help + r.defaultHelp
	}
	return fmt.Sprintf("%s (default %s)", r.help, r.defaultValue)
}

// Accepts reports whether value is valid for the parameter, and has only one meaning.
func (r PolicyParameter) Accepts(value string) bool {
	return r.valid(value) && (r.syntax == nil || r.syntax.ambiguous == nil || !r.syntax.ambiguous(value))
}

func (r PolicyParameter) valid(value string) bool {
	return slices.Contains(r.Values, value) || r.syntax != nil && r.syntax.accepts(value)
}

// Choices lists the accepted values for a message, such as "1, 2 or 3".
func (r PolicyParameter) Choices() string {
	if r.syntax != nil && r.syntax.hint != "" {
		return r.choices() + " (" + r.syntax.hint + ")"
	}
	return r.choices()
}

func (r PolicyParameter) choices() string {
	if r.syntax != nil {
		return r.syntax.choices
	}
	last := len(r.Values) - 1
	if last == 0 {
		return r.Values[0]
	}
	return strings.Join(r.Values[:last], ", ") + " or " + r.Values[last]
}

// Get returns the parameter's value in p. It is empty for an enum value from a newer release.
func (r PolicyParameter) Get(p *Policy) string {
	if !r.isSet(p) {
		return ""
	}
	return r.field.get(p, r.Values)
}

// Set stores a value in p without validating it; check user input with Accepts first. A value that
// the field cannot represent unsets the field.
func (r PolicyParameter) Set(p *Policy, value string) { r.field.set(p, r.Values, value) }

func (r PolicyParameter) isSet(p *Policy) bool { return p != nil && r.field.isSet(p) }

// Text is Get for the parameter with the given flag. It panics if there is no such parameter.
func (x *Policy) Text(flag string) string {
	for _, r := range policyTable {
		if r.Flag == flag {
			return r.Get(x)
		}
	}
	panic(fmt.Sprintf("no policy parameter has the flag %q", flag))
}

// Wanted returns the policy that the volume converges to. It governs placement.
func (x *Volume) Wanted() *Policy { return cmp.Or(x.GetWantedPolicy(), x.GetPolicy()) }

// Preallocated reports whether the volume takes all its space in advance. A snapshot only passes
// that policy on to its clones.
func (x *Volume) Preallocated() bool { return x.GetPolicy().GetPreallocate() && !x.GetSnapshot() }

// WithDefaults returns a copy of the policy, which may be nil, with defaults in its unset fields.
func (x *Policy) WithDefaults(cluster *InitCluster) *Policy {
	p := proto.CloneOf(cmp.Or(x, &Policy{}))
	for _, r := range policyTable {
		switch {
		case r.isSet(p):
		case r.defaultFunc != nil:
			r.Set(p, r.defaultFunc(p, cluster))
		default:
			r.Set(p, r.defaultValue)
		}
	}
	p.DropRemovedLimits()
	return p
}

// Validate returns ErrInvalid if a parameter with a default is unset or a value is not accepted. An
// enum value from a newer release passes: metadata.Validate refuses it.
func (x *Policy) Validate() error {
	for _, r := range policyTable {
		if required := r.defaultValue != "" || r.defaultFunc != nil; required && !r.isSet(x) {
			return fmt.Errorf("%w: the policy's %s must be %s", block.ErrInvalid, r.Name, r.choices())
		}
		if value := r.Get(x); value != "" && !r.valid(value) {
			return fmt.Errorf("%w: the policy's %s must be %s, not %.20q", block.ErrInvalid, r.Name, r.choices(), value)
		}
	}
	return nil
}

// PolicyDifference is a parameter whose actual value is not the requested one. Either may be unset.
type PolicyDifference struct {
	PolicyParameter
	Actual, Requested string
}

// Differences compares the policy with a requested one, in the order of the table.
func (x *Policy) Differences(requested *Policy) (list []PolicyDifference) {
	for _, r := range policyTable {
		if d := (PolicyDifference{r, cmp.Or(r.Get(x), r.Unset), cmp.Or(r.Get(requested), r.Unset)}); d.Actual != d.Requested {
			list = append(list, d)
		}
	}
	return list
}

// CloneConflicts returns the Differences that a clone of a volume with this policy cannot have.
func (x *Policy) CloneConflicts(clone *Policy) []PolicyDifference {
	return slices.DeleteFunc(x.Differences(clone), func(d PolicyDifference) bool { return d.InClone })
}

// NeedsMoreThan reports whether the policy needs space that an old one does not: for more replicas,
// or on disks of another type.
func (x *Policy) NeedsMoreThan(old *Policy) bool {
	return x.GetReplicas() > old.GetReplicas() || x.GetDiskType() != "" && x.GetDiskType() != old.GetDiskType()
}

// policyField converts one field of Policy to and from text. names are its row's Values.
type policyField struct {
	isSet func(p *Policy) bool
	get   func(p *Policy, names []string) string
	set   func(p *Policy, names []string, value string)
}

func enumField[E ~int32](in func(*Policy) *E) policyField {
	return policyField{
		isSet: func(p *Policy) bool { return *in(p) != 0 },
		get: func(p *Policy, names []string) string {
			if n := int(*in(p)); n >= 1 && n <= len(names) {
				return names[n-1]
			}
			return ""
		},
		set: func(p *Policy, names []string, value string) { *in(p) = E(slices.Index(names, value) + 1) },
	}
}

func numberField(in func(*Policy) *uint32) policyField {
	return policyField{
		isSet: func(p *Policy) bool { return *in(p) != 0 },
		get:   func(p *Policy, _ []string) string { return formatNumber(*in(p)) },
		set: func(p *Policy, _ []string, value string) {
			n, err := strconv.ParseUint(value, 10, 32)
			if err != nil {
				n = 0
			}
			*in(p) = uint32(n)
		},
	}
}

func stringField(in func(*Policy) *string) policyField {
	return policyField{
		isSet: func(p *Policy) bool { return *in(p) != "" },
		get:   func(p *Policy, _ []string) string { return *in(p) },
		set:   func(p *Policy, _ []string, value string) { *in(p) = value },
	}
}

func boolField(in func(*Policy) *bool) policyField {
	return policyField{
		isSet: func(p *Policy) bool { return *in(p) },
		get:   func(p *Policy, _ []string) string { return strconv.FormatBool(*in(p)) },
		set:   func(p *Policy, _ []string, value string) { *in(p) = value == "true" },
	}
}

func optionalBoolField(in func(*Policy) **bool) policyField {
	parse := func(text string) (bool, bool) { return text == "true", text == "true" || text == "false" }
	return optionalField(in, parse, strconv.FormatBool)
}

// optionalField is a field whose zero value differs from unset.
func optionalField[T any](in func(*Policy) **T, parse func(string) (T, bool), format func(T) string) policyField {
	return policyField{
		isSet: func(p *Policy) bool { return *in(p) != nil },
		get:   func(p *Policy, _ []string) string { return format(**in(p)) },
		set: func(p *Policy, _ []string, text string) {
			*in(p) = nil
			if value, ok := parse(text); ok {
				*in(p) = &value
			}
		},
	}
}

func formatNumber(n uint32) string { return strconv.FormatUint(uint64(n), 10) }

// Flags returns the values, by flag, that give a new volume this policy. It omits the defaults, so a
// volume that gets another number of replicas also gets the durability that suits that number.
func (x *Policy) Flags() map[string]string {
	flags := map[string]string{"replicas": x.Text("replicas")}
	for _, d := range x.Differences((&Policy{Replicas: x.GetReplicas()}).WithDefaults(nil)) {
		if d.Flag != "" && d.Actual != "" {
			flags[d.Flag] = d.Actual
		}
	}
	return flags
}
