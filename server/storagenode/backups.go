package storagenode

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/gabion-storage/gabion/internal/backup"
	"github.com/gabion-storage/gabion/internal/process"
	"github.com/gabion-storage/gabion/raft/consensus"
	"github.com/gabion-storage/gabion/raft/metapb"
	"github.com/gabion-storage/gabion/raft/security/trust"
	"github.com/gabion-storage/gabion/server/backup/jobs"
	"github.com/gabion-storage/gabion/server/backup/schedule"
	"github.com/gabion-storage/gabion/server/backup/targets"
)

// completeBackupTargets refuses an invalid file only at a server's first start. Later the volumes
// need the server more than the backups need the file, and the status reports it.
func (c *Config) completeBackupTargets() (err error) {
	if c.BackupRate != 0 && c.BackupRate < jobs.MinRate {
		return process.Usagef("--backup-rate: must be at least 1MiB/s, or 0 for no limit; give a unit, as in 100MiB/s")
	}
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

// completeBackupPolicies never refuses the file's content: an operator may change it at any time, and
// a server that is added meanwhile must still start. The status reports it.
func (c *Config) completeBackupPolicies() (err error) {
	if c.BackupPolicies != "" {
		c.BackupPolicies, err = filepath.Abs(c.BackupPolicies)
	}
	return err
}

func (c *Config) readBackupPolicies() ([]*metapb.SetBackupPolicyRequest, error) {
	if c.BackupPolicies == "" {
		return nil, nil
	}
	return targets.ReadPolicies(c.BackupPolicies)
}

// declaredPolicies returns none from an invalid file, which backupConditions reports.
func (c *Config) declaredPolicies() []*metapb.SetBackupPolicyRequest {
	list, _ := c.readBackupPolicies()
	return list
}

// backupConditions reports invalid files on followers too, before one of them becomes the leader.
func (e *environment) backupConditions() (list []*metapb.Condition) {
	report := func(cannot, flag string, err error) {
		if err != nil {
			list = append(list, e.warning("It cannot "+cannot+": "+err.Error()+".",
				"Correct the file of "+flag+". The server reads it again without a restart."))
		}
	}
	_, err := e.readBackupTargets()
	report("run backups or restores", "--backup-targets", err)
	_, err = e.readBackupPolicies()
	report("set the declared backup policies", "--backup-policies", err)
	return list
}

func (s *Server) newSurveyor() *schedule.Surveyor {
	return &schedule.Surveyor{
		Repositories: s.jobs.Repositories(), Servers: s.jobs, PassLead: s.control.consensus.PassLead, Clock: time.Now, Log: s.log.With("component", "schedules"),
		Commit: func(ctx context.Context, c *metapb.ScheduleCommand) (*metapb.Volume, error) {
			return s.control.service.CommitSchedule(ctx, c)
		},
	}
}

func (s *Server) newBackupJobs() *jobs.Server {
	return jobs.NewServer(jobs.Config{
		Node: s.Node, Address: s.ownAddress(), TLS: s.identity.trust, NBD: s.identity.trust.Policy(trust.NBD), Dial: s.identity.dial,
		View: s.machine.View, Targets: s.readBackupTargets, Rate: s.BackupRate, Log: s.log.With("component", "backups"),
		Survey: func(ctx context.Context, target string, news *metapb.BackupJob_Open) {
			s.surveyor.Survey(ctx, target, news)
		},
		Catalog: func(target string) *backup.Catalog { return s.surveyor.Catalog(target) },
		Leader: func() string {
			leader, _ := s.control.consensus.Leader()
			return leader
		},
	})
}

func (s *Server) stopBackupJobs(ctx context.Context) error {
	s.jobs.Close(ctx)
	return nil
}

// runBackups directs scheduled jobs and restores during each term in which this server leads.
func (s *Server) runBackups(ctx context.Context) {
	s.registry.MustRegister(process.Collector(s.control.scheduleMetrics, s.control.restoreMetrics, s.control.standbyMetrics))
	for ctx.Err() == nil {
		state, changed := s.control.consensus.Leadership()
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
		for now, changed := s.control.consensus.Leadership(); now == term && ctx.Err() == nil; now, changed = s.control.consensus.Leadership() {
			select {
			case <-changed:
			case <-ctx.Done():
			}
		}
	})
	watch.Go(func() { s.surveyor.Run(ctx) })
	log := s.log.With("component", "schedules")
	transfers, err := schedule.DialTransfers(ctx, s.jobs)
	if err != nil {
		return err
	}
	schedule.Run(ctx, schedule.Config{Repositories: s.jobs.Repositories(), Metadata: s.control.service, Transfers: transfers, Clock: time.Now, Log: log})
	return transfers.Close()
}
