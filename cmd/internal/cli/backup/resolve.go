package backup

import (
	"context"
	"strings"

	"github.com/gabion-storage/gabion/cmd/internal/cli/app"
	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// TargetName returns the servers' target that --target means, as for `gabion backup list`, or "" for
// a directory or a bucket. Without ask it does not use the cluster, and prefers a directory.
func TargetName(ctx context.Context, a *app.App, flags *app.TargetFlags, ask bool) (string, error) {
	name, explicit := strings.CutPrefix(flags.URL, clusterScheme)
	valid, alone := metapb.ValidateBackupTarget(name) == nil, flags.Target == backup.Target{URL: flags.URL}
	switch {
	case !explicit && (!valid || !alone || !ask && isDir(name)):
		return "", flags.Check()
	case valid && alone && !ask:
		return name, nil
	}
	p := place{TargetFlags: flags, app: a, meter: new(meter)}
	err := p.resolve(ctx)
	return p.name, err
}
