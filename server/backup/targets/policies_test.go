package targets

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/gabion-storage/gabion/raft/metapb"
)

const samplePolicies = `policies:
  - {schedule: daily, keep-weekly: 4, skip-temporary: true, expire-purged: 30d}
  - namespace: ci
    schedule: none
`

var policyMistakes = map[string]string{
	"":                                                    `must begin with "policies:"`,
	"policies: {schedule: 1h}":                            "is a list",
	"policies: [1h]":                                      `"key: value" lines`,
	"policies: [{keep: 3}]":                               "needs a schedule",
	"policies: [{schedule: 1s}]":                          "too frequent",
	"policies: [{schedule: 1M}]":                          "schedule must be",
	"policies: [{schedule: 1h, keep: 0}]":                 "keep must be",
	"policies: [{schedule: 1h, keep: [3]}]":               "keep must be",
	"policies: [{schedule: 1h, keepDaily: 3}]":            `unknown setting "keepDaily"`,
	"policies: [{schedule: 1h, policy: none}]":            "unknown setting",
	"policies: [{schedule: 1h, namespace: ''}]":           "a Kubernetes namespace",
	"policies: [{schedule: 1h, namespace: null}]":         "a Kubernetes namespace",
	"policies: [{schedule: 1h, expire-purged: 30}]":       "a duration with a unit",
	"policies: [{schedule: 1h, skip-temporary: perhaps}]": "true or false",
	"policies: [{schedule: 1h}, {schedule: 2h}]":          "declared twice",
}

func TestPolicies(t *testing.T) {
	list, err := parsePolicies([]byte(samplePolicies))
	if err != nil || len(list) != 2 {
		t.Fatal(list, err)
	}
	p, want := list[0], metapb.SchedulePolicy{Schedule: "@daily", Target: "default", Keep: 7, Weekly: 4}
	if p.Changes.Schedule(metapb.ScheduleKind_SCHEDULE_BACKUP) != want || !p.GetSkipTemporary() || p.GetExpirePurged() != int64(30*24*time.Hour) {
		t.Errorf("the cluster's policy is %v", p)
	}
	if p = list[1]; p.Namespace != "ci" || p.Changes.BackupSchedule != metapb.NoSchedule || p.ExpirePurged == nil || p.Changes.BackupKeepWeekly == nil {
		t.Errorf("the namespace's policy is %v, or does not reset what it omits", p)
	}
	for text, want := range policyMistakes {
		if _, err := parsePolicies([]byte(text)); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%q: got %v, want %q", text, err, want)
		}
	}
}

func FuzzParsePolicies(f *testing.F) {
	f.Add([]byte(samplePolicies))
	for text := range policyMistakes {
		f.Add([]byte(text))
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		list, err := parsePolicies(data)
		for _, p := range list {
			if err == nil && (p.GetExpirePurged() < 0 || p.Changes.WithDefaults(&metapb.InitCluster{DefaultReplicas: 1}).Validate() != nil) {
				t.Errorf("it accepted %v", p)
			}
		}
	})
}
