package service

import (
	"context"
	"errors"
	"io"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/gabion-storage/gabion/internal/block"
	"github.com/gabion-storage/gabion/internal/testkit"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func TestWhoRunsWhichBackupJob(t *testing.T) {
	t.Parallel()
	w := newGuardedWorld(t, func(c *Config) {
		c.RunBackupJob = func(context.Context, *metapb.BackupJob, func(*metapb.BackupJobUpdate) error) error { return nil }
	})
	const reading = "locate list get "
	kinds := new(metapb.BackupJob).ProtoReflect().Descriptor().Oneofs().ByName("kind").Fields()
	for id, rights := range map[string]string{
		"admin:a": reading + "verify check create restore delete upgrade open", "read-only:a": reading, "controller:a": reading + "create", "node:a": "", "server:n2": reading + "scheduled fill",
	} {
		c := w.as(id)
		for i := range 2 * kinds.Len() {
			kind, job := kinds.Get(i/2), &metapb.BackupJob{Target: "offsite", Relayed: i%2 == 1}
			job.ProtoReflect().Set(kind, protoreflect.ValueOfMessage(job.ProtoReflect().NewField(kind).Message()))
			if open := job.GetOpen(); open != nil {
				open.Init = true
			}
			want := block.ErrPermission
			if job.Relayed && id == "server:n2" || !job.Relayed && slices.Contains(strings.Fields(rights), string(kind.Name())) {
				want = io.EOF
			}
			if _, err := testkit.Must(c.RunBackupJob(t.Context(), job)).Recv(); !errors.Is(err, want) {
				t.Errorf("%s, %v: got %v, want %v", id, job, err, want)
			}
		}
	}
	if log := w.log.String(); strings.Count(log, "rpc=RunBackupJob") != 6 || strings.Count(log, "rpc=RunBackupJob caller=admin:a") != 5 {
		t.Errorf("the log must record each creation, the restore, the deletion, the upgrade and the opening: %s", log)
	}
}
