package metadata

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestBackupPoliciesAreLimited(t *testing.T) {
	d := &draft{View: *emptyView()}
	d.cluster = &metapb.InitCluster{DefaultReplicas: 1}
	settings := &metapb.Policy{BackupSchedule: strings.Repeat("0,", 59) + "0 0 * * *", BackupTarget: strings.Repeat("t", 32)}
	s := d.editSettings()
	for i := range maxBackupPolicies - 1 {
		s.BackupPolicies = append(s.BackupPolicies, &metapb.BackupPolicy{Namespace: fmt.Sprintf("%063d", i), Settings: settings})
	}
	for i, want := range []error{nil, nil, block.ErrTooLarge} { // the last that fits, twice
		if _, err := d.setBackupPolicy(&metapb.SetBackupPolicyRequest{Namespace: fmt.Sprint("n", i/2), Changes: settings}); !errors.Is(err, want) {
			t.Errorf("request %d: got %v, want %v", i, err, want)
		}
	}
	if size := proto.Size(d.settings); size > maxRecord/4 {
		t.Errorf("the policies take %d bytes of a snapshot's record", size)
	}
}
