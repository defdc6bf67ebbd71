package cli

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/spf13/pflag"

	"github.com/gabion-storage/gabion/raft/metapb"
)

// Every value in the policy table can be given as a flag, and is shown as text and in JSON.
func TestPolicyFlagsAndViewsFollowTheTable(t *testing.T) {
	for _, p := range metapb.PolicyParameters() {
		if p.Flag == "" {
			continue
		}
		if p.Values == nil {
			p.Values = []string{map[string]string{
				"type": "nvme", "iops": "3000", "throughput": "7654321B/s",
				"snapshot-schedule": "6h", "snapshot-keep": "3", "backup-schedule": "30 2 * * *", "backup-keep": "30", "backup-target": "offsite",
			}[p.Flag]}
		}
		for _, value := range p.Values {
			if value == p.Unset {
				continue
			}
			f := pflag.NewFlagSet("create", pflag.ContinueOnError)
			flags := addPolicyFlags(f)
			if err := f.Parse([]string{"--" + p.Flag + "=" + value}); err != nil {
				t.Fatal(err)
			}
			policy, err := flags.policy()
			if got := describePolicy(policy); err != nil || got != p.Name+" "+value {
				t.Errorf("--%s %s is shown as %q, %v", p.Flag, value, got, err)
			}
			view, err := json.Marshal(viewVolume(&metapb.Volume{Policy: policy}))
			want := strings.ReplaceAll(p.Flag, "-", "_") + ":" + strings.TrimSuffix(value, "B/s")
			if err != nil || !strings.Contains(strings.ReplaceAll(string(view), `"`, ""), want) {
				t.Errorf("volumeView lacks %s: %s, %v", want, view, err)
			}
		}
	}
}
