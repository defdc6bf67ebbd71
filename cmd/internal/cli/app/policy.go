package app

import (
	"github.com/spf13/pflag"

	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// PolicyFlags holds the flags that the policy table of package metapb defines.
type PolicyFlags struct {
	replicas uint32             // a number and not a choice: scripts pass 0 for the default
	choices  map[string]*string // by flag; an empty value means that the flag was not given
}

// AddPolicyFlags adds the flags of a new volume.
func AddPolicyFlags(f *pflag.FlagSet) *PolicyFlags {
	flags := &PolicyFlags{choices: map[string]*string{}}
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

// AddPolicyChangeFlags adds the flags of the parameters that can change on an existing volume.
func AddPolicyChangeFlags(f *pflag.FlagSet) *PolicyFlags {
	flags := &PolicyFlags{choices: map[string]*string{}}
	for _, p := range metapb.PolicyParameters() {
		if p.Online {
			flags.add(f, p, p.Help())
		}
	}
	return flags
}

func (f *PolicyFlags) add(set *pflag.FlagSet, p metapb.PolicyParameter, usage string) {
	value := new(string)
	f.choices[p.Flag] = value
	if p.Values == nil {
		set.StringVar(value, p.Flag, "", usage)
	} else {
		set.Var(NewOptionalChoice(value, p.Values...), p.Flag, usage)
	}
	flag := set.Lookup(p.Flag)
	flag.Value = respelt{flag.Value, p.Respell}
	if p.Unset == "false" { // a switch
		flag.NoOptDefVal = "true"
	}
}

// Given reports whether the user set any of the flags.
func (f *PolicyFlags) Given() bool {
	for _, value := range f.choices {
		if *value != "" {
			return true
		}
	}
	return f.replicas != 0
}

// AnyDiskType reports whether the user lifts the restriction to a disk type.
func (f *PolicyFlags) AnyDiskType() bool { return *f.choices["type"] == metapb.AnyDiskType }

// Unencrypted reports whether the user explicitly asks for no encryption.
func (f *PolicyFlags) Unencrypted() bool { return *f.choices["encrypted"] == "false" }

// Policy returns the requested policy. The metadata service fills in the parameters left unset.
func (f *PolicyFlags) Policy() (*metapb.Policy, error) { return f.PolicyOver(nil) }

// PolicyOver is Policy, with a stored value for some flags that the user may not have given.
func (f *PolicyFlags) PolicyOver(stored map[string]string) (*metapb.Policy, error) {
	policy := &metapb.Policy{Replicas: f.replicas}
	for _, p := range metapb.PolicyParameters() {
		value := p.Get(policy)
		if given := f.choices[p.Flag]; given != nil {
			value = *given
		}
		switch {
		case value == "" && stored[p.Flag] != "":
			p.Set(policy, stored[p.Flag]) // the metadata service validates it
		case value == "", p.Flag == "type" && f.AnyDiskType():
		case p.Accepts(value):
			p.Set(policy, value)
		default:
			return nil, process.Usagef("--%s %s: must be %s", p.Flag, value, p.Choices())
		}
	}
	return policy, nil
}
