package service

import (
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func (s *Service) scheduleConditions(*metadata.View) []*metapb.Condition { return nil }
