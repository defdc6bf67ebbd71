package cli

import (
	"cmp"
	"strings"

	"github.com/spf13/pflag"

	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// policyFlags holds the flags that the policy table of package metapb defines.
type policyFlags struct {
	replicas uint32             // a number and not a choice: scripts pass 0 for the default
	choices  map[string]*string // by flag; an empty value means that the flag was not given
}

// addPolicyFlags adds the flags of a new volume.
func addPolicyFlags(f *pflag.FlagSet) *policyFlags {
	flags := &policyFlags{choices: map[string]*string{}}
	for _, p := range metapb.PolicyParameters() {
		switch p.Flag {
		case "": // only a StorageClass sets it
		case "replicas":
			f.Uint32Var(&flags.replicas, p.Flag, 0, p.Usage())
		default:
			flags.add(f, p, p.Usage())
		}
	}
	return flags
}

// addPolicyChangeFlags adds the flags of the parameters that can change on an existing volume.
func addPolicyChangeFlags(f *pflag.FlagSet) *policyFlags {
	flags := &policyFlags{choices: map[string]*string{}}
	for _, p := range metapb.PolicyParameters() {
		if p.Online {
			flags.add(f, p, p.Help())
		}
	}
	return flags
}

func (f *policyFlags) add(set *pflag.FlagSet, p metapb.PolicyParameter, usage string) {
	value := new(string)
	f.choices[p.Flag] = value
	if p.Values == nil {
		set.StringVar(value, p.Flag, "", usage)
	} else {
		set.Var(newOptionalChoice(value, p.Values...), p.Flag, usage)
	}
	if p.Unset == "false" { // a switch
		set.Lookup(p.Flag).NoOptDefVal = "true"
	}
}

// anyDiskType reports whether the user lifts the restriction to a disk type.
func (f *policyFlags) anyDiskType() bool { return *f.choices["type"] == metapb.AnyDiskType }

// unencrypted reports whether the user explicitly asks for no encryption.
func (f *policyFlags) unencrypted() bool { return *f.choices["encrypted"] == "false" }

// policy returns the requested policy. The metadata service fills in the parameters left unset.
func (f *policyFlags) policy() (*metapb.Policy, error) {
	policy := &metapb.Policy{Replicas: f.replicas}
	for _, p := range metapb.PolicyParameters() {
		value := p.Get(policy)
		if given := f.choices[p.Flag]; given != nil {
			value = *given
		}
		switch {
		case value == "", p.Flag == "type" && f.anyDiskType():
		case p.Accepts(value):
			p.Set(policy, value)
		default:
			return nil, process.Usagef("--%s %s: must be %s", p.Flag, value, p.Choices())
		}
	}
	return policy, nil
}

// describePolicy lists the parameters that are set, such as "replicas 3, spread rack".
func describePolicy(policy *metapb.Policy) string {
	var parts []string
	for _, p := range metapb.PolicyParameters() {
		if value := p.Get(policy); value != "" {
			parts = append(parts, p.Name+" "+value)
		}
	}
	return strings.Join(parts, ", ")
}

// describeChanges lists the parameters of wanted that differ from old, like describePolicy.
func describeChanges(old, wanted *metapb.Policy) string {
	var parts []string
	for _, d := range old.Differences(wanted) {
		parts = append(parts, d.Name+" "+cmp.Or(d.Requested, "any"))
	}
	return strings.Join(parts, ", ")
}
