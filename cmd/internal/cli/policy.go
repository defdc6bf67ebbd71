package cli

import (
	"strings"

	"github.com/spf13/pflag"

	"github.com/gabion-storage/gabion/cmd/internal/process"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// policyFlags holds the flags that the policy table of package metapb defines.
type policyFlags struct {
	replicas uint32             // a number and not a choice: scripts pass 0 for the default
	choices  map[string]*string // by flag; an empty value means that the flag was not given
}

func addPolicyFlags(f *pflag.FlagSet) *policyFlags {
	flags := &policyFlags{choices: map[string]*string{}}
	for _, p := range metapb.PolicyParameters() {
		switch p.Flag {
		case "": // only a StorageClass sets it
		case "replicas":
			f.Uint32Var(&flags.replicas, p.Flag, 0, p.Usage())
		default:
			flags.choices[p.Flag] = new(string)
			f.Var(newOptionalChoice(flags.choices[p.Flag], p.Values...), p.Flag, p.Usage())
		}
	}
	return flags
}

// policy returns the requested policy. The metadata service fills in the parameters left unset.
func (f *policyFlags) policy() (*metapb.Policy, error) {
	policy := &metapb.Policy{Replicas: f.replicas}
	for _, p := range metapb.PolicyParameters() {
		if value := f.choices[p.Flag]; value != nil {
			p.Set(policy, *value)
		}
		if value := p.Get(policy); value != "" && !p.Accepts(value) {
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
