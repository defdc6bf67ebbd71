package storagenode

import (
	"context"
	"errors"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/cmd/adapt"
	"github.com/gabion-storage/gabion/internal/backup/schedule"
	"github.com/gabion-storage/gabion/internal/backup/targets"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/internal/security/trust"
	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/metapb"
)

// completeBackupTargets refuses an invalid file only at a server's first start. Later the volumes
// need the server more than the backups need the file, and the status reports it.
func (c *Config) completeBackupTargets() (err error) {
	if c.BackupTargets == "" {
		return nil
	}
	if c.BackupTargets, err = filepath.Abs(c.BackupTargets); err != nil {
		return err
	}
	if _, absent := os.Stat(c.raftDir()); errors.Is(absent, fs.ErrNotExist) {
		if _, err := c.readBackupTargets(); err != nil {
			return process.Usagef("--backup-targets: %w", err)
		}
	}
	return nil
}

func (c *Config) readBackupTargets() (targets.Set, error) {
	if c.BackupTargets == "" {
		return nil, nil
	}
	return targets.Read(c.BackupTargets)
}

// backupConditions reports an invalid file on followers too, before one of them becomes the leader.
func (s *Server) backupConditions() []*metapb.Condition {
	_, err := s.readBackupTargets()
	if err == nil {
		return nil
	}
	return []*metapb.Condition{{
		Severity: metapb.Condition_WARNING, Object: "node " + s.Node,
		Problem: adapt.TruncateText("It cannot run backups or restores: " + err.Error() + "."),
		Remedy:  "Correct the file of --backup-targets. The server reads it again without a restart.",
	}}
}

// runBackups runs scheduled jobs and restores during each term in which this server leads.
func (s *Server) runBackups(ctx context.Context) {
	s.registry.MustRegister(scheduleMetrics(s.volumesIfLeader, time.Now))
	for ctx.Err() == nil {
		state, changed := s.consensus.Leadership()
		if state.Leads {
			if err := s.leadBackups(ctx, state); err != nil {
				s.group.Fail(err)
				return
			}
		}
		select {
		case <-changed:
		case <-ctx.Done():
		}
	}
}

// leadBackups returns when the term or ctx has ended, and all jobs with it.
func (s *Server) leadBackups(ctx context.Context, term consensus.Leadership) error {
	var watch sync.WaitGroup
	defer watch.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	watch.Go(func() {
		defer cancel()
		for now, changed := s.consensus.Leadership(); now == term && ctx.Err() == nil; now, changed = s.consensus.Leadership() {
			select {
			case <-changed:
			case <-ctx.Done():
			}
		}
	})
	own := *s.listeners.metadata.Addr().(*net.TCPAddr)
	if own.IP.IsUnspecified() {
		own.IP = net.IPv4(127, 0, 0, 1)
	}
	log := s.log.With("component", "schedules")
	transfers, err := schedule.DialTransfers(ctx, schedule.Server{Node: s.Node, Address: own.String(), TLS: s.trust, NBD: s.trust.Policy(trust.NBD), Log: log})
	if err != nil {
		return err
	}
	schedule.Run(ctx, schedule.Config{View: s.machine.View, Metadata: s.service, Transfers: transfers, Targets: s.readBackupTargets, Clock: time.Now, Log: log})
	return transfers.Close()
}
