package metadata_test

import (
	"github.com/gabion-storage/gabion/raft/metadata"
	"github.com/gabion-storage/gabion/raft/metadata/metadatatest"
)

func init() { metadata.SetTransitionCheck(metadatatest.CheckTransition) }
