package service

import (
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metapb"
)

func (s *Service) takeInventory() {}

func (s *Service) recoveryConditions(*metadata.View) []*metapb.Condition { return nil }
